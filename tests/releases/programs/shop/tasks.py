"""The project's tasks."""

from django.tasks import task


@task(queue_name="work", priority=50, retry=3)
def send_mail(to, *, subject="Hello"):
    return f"{subject}, {to}"


@task(queue_name="work")
def decline():
    raise ValueError("declined")
