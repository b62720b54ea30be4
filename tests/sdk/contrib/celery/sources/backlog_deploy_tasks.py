import os
from unittest import TestCase
from celery import shared_task
from orbit_sdk.contrib.celery.worker import rate_limits

rate_limits.CHECK_SECONDS = 0.5
IS_DEPLOYED = "DEPLOYED" in os.environ


@shared_task(rate_limit=None if IS_DEPLOYED else "1/h")
def removed(): ...


@shared_task(rate_limit="10/s" if IS_DEPLOYED else "1/h")
def raised(): ...


@shared_task(queue="default")
def note(name):
    with open("order", "a") as file:
        print(name, file=file)


def send():
    for task in [removed, raised] * 4:
        task.delay()
    for _ in range(60):
        note.delay("low")
    with TestCase().assertLogs("orbit_sdk.celery") as logs:
        for _ in range(2):
            note.apply_async(["urgent"], priority=9)
    return " ".join(logs.output)
