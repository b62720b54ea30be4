"""The project's tasks."""

import django
from django.tasks import task

if django.VERSION < (6, 1):  # Django's own decorator does not accept Orbit's options yet.
    from orbit_sdk.contrib.django import task


@task(queue_name="work", priority=50, retry=3)
def send_mail(to, *, subject="Hello"):
    return f"{subject}, {to}"


@task(queue_name="work")
def decline():
    raise ValueError("declined")
