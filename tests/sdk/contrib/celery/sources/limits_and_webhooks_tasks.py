from celery import shared_task
from orbit_sdk.contrib.django import task


@task
def of_django(): ...


@shared_task
def of_celery(): ...
