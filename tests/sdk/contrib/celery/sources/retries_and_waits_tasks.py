# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F401
# ruff: noqa: B904
import time
from pathlib import Path
from celery import chord, shared_task, signals
from celery.exceptions import Reject, Retry
from django.db import connection
from jobs import app
from orbit_sdk import RetryPolicy
from orbit_sdk.contrib.celery.storage import deliveries
from orbit_sdk.contrib.celery.models import Delivery
from orbit_sdk.contrib.django.models import OutboxEntry


def start_sentry():
    import sentry_sdk
    from sentry_sdk.integrations.logging import LoggingIntegration
    from sentry_sdk.transport import Transport

    class ToFile(Transport):
        def capture_envelope(self, envelope):
            if (event := envelope.get_event()) and "logentry" in event:
                with open("sentry", "a") as file:
                    file.write(event["logentry"]["formatted"] + "\n")

    errors = LoggingIntegration(event_level=40)
    sentry_sdk.init("http://key@127.0.0.1/1", transport=ToFile, integrations=[errors], default_integrations=False)


start_sentry()


@shared_task(bind=True, max_retries=None)
def flaky(self, times, **options):
    try:
        return {times: "done"}[self.request.retries]
    except KeyError:
        raise self.retry(**{"countdown": 0, "exc": OSError("down"), **options})


@shared_task(name="run")
def run(code="", *ignored):
    exec(code)


@shared_task(name="slow", time_limit=0.1, orbit={"retry": RetryPolicy.safe(max_attempts=2, initial_backoff_ms=1)})
def slow():
    time.sleep(200)


@shared_task(rate_limit="1/s")
def limited():
    pass


@shared_task(rate_limit="1/h")
def hourly():
    pass


@shared_task(bind=True, max_retries=None)
def observe(self):
    if not Delivery.objects.filter(queue="hourly", state="WAITING", attempt=1).exists():
        raise self.retry(countdown=0)
    if (by_host := app.control.inspect().scheduled()) is None:  # A new worker can run a task before it is listed.
        raise self.retry(countdown=0)
    try:
        scheduled = [one["request"]["type"] for of in by_host.values() for one in of]
        return [app.connection().channel().client.llen("hourly"), hourly.name in scheduled]
    finally:
        app.control.revoke(["hourly-1", "hourly-2"])


@shared_task(orbit={"resource_key": "one"})
def alone():
    Path("alone").mkdir()
    time.sleep(0.2)
    Path("alone").rmdir()


@shared_task(orbit={"retry": 1})
def interrupted():
    if connection.vendor == "postgresql" and not Path("outage").exists():
        Path("outage").touch()
        connection.close()
        connection.settings_dict["OPTIONS"]["options"] = "-c default_transaction_read_only=on"
        Delivery.objects.filter(queue="none").update(pid=0)


@signals.task_postrun.connect
def end_outage(task, **_):
    if task.name == interrupted.name:
        connection.settings_dict["OPTIONS"].pop("options", None)


def send():
    calls = {
        "alone-1": alone.s(),
        "alone-2": alone.s(),
        "slow": slow.s(),
        "interrupted": interrupted.s(),
        "handled": flaky.s(1, exc=None),
        "moved": flaky.s(1, queue="other"),
        "later": flaky.s(1, countdown=3600),
        "reject": run.s("raise Reject('no')"),
        "unsent": run.s("raise Retry()"),
        "pickle": run.s().set(serializer="pickle"),
        "dies": run.s("import os; os._exit(1)"),
        "hourly-1": hourly.s().set(queue="hourly"),
        "hourly-2": hourly.s().set(queue="hourly"),
        "observe": observe.s(),
    }
    for name, call in calls.items():
        call.apply_async(task_id=name)
    # These follow each other, so that nothing else keeps the command running.
    last = chord([limited.si(), limited.si(), limited.si()], run.si().set(task_id="body"))
    (flaky.s(10).set(task_id="quick", queue="other") | last).delay()
    chord([run.si().set(countdown=3600), run.si()], run.si().set(task_id="future-body")).delay()


def abandon_twice():
    lost = Delivery.objects.filter(task_id=task_id("dies"))
    lost.update(worker="lost")
    return [deliveries.abandon(one) for one in (lost.get(), lost.get())]


def task_id(name):
    return OutboxEntry.objects.filter(key__startswith=name).earliest("pk").task_id
