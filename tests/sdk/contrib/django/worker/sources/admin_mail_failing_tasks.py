import os
from orbit_sdk import App, Config, RetryPolicy, Unknown
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.worker.admin_mail import AdminMail

app = App(Config(outbox=True))


@task(retry=RetryPolicy.safe(2, initial_backoff_ms=100))
def broken():
    raise ValueError


@task(process=True)
def apart():
    raise ValueError


@app.task(queue="default")
def of_app():
    raise ValueError


@task
def unsure():
    raise Unknown("NO_ANSWER")


# The worker looks for failures as soon as all have happened.
send = AdminMail.send_failures
AdminMail.send_failures = lambda self: send(self) if os.path.exists("failed") else 0.1
