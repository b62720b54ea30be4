"""One run of `manage.py orbit --burst` with Celery tasks that retry, wait, or fail outside Celery's tracer."""

from contextlib import ExitStack

import pytest

from tests.support.sdk.celery_project import celery_project

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.timeout(600)]
SETTINGS = """
DEBUG, ADMINS = False, [("Admin", "admin@example.com")]
EMAIL_BACKEND, EMAIL_FILE_PATH = "django.core.mail.backends.filebased.EmailBackend", "mail"
CELERY_RESULT_BACKEND = "file://" + os.path.abspath("results")  # Its chords use chord_unlock.
os.makedirs("results", exist_ok=True)
"""
TASKS = """
import time
from pathlib import Path
from celery import chord, shared_task, signals
from celery.exceptions import Reject, Retry
from django.db import connection
from jobs import app
from orbit_sdk import RetryPolicy
from orbit_sdk.contrib.celery import deliveries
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
                    file.write(event["logentry"]["formatted"] + "\\n")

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
        "alone-1": alone.s(), "alone-2": alone.s(), "slow": slow.s(), "interrupted": interrupted.s(),
        "handled": flaky.s(1, exc=None), "moved": flaky.s(1, queue="other"), "later": flaky.s(1, countdown=3600),
        "reject": run.s("raise Reject('no')"), "unsent": run.s("raise Retry()"),
        "pickle": run.s().set(serializer="pickle"), "dies": run.s("import os; os._exit(1)"),
        "hourly-1": hourly.s().set(queue="hourly"), "hourly-2": hourly.s().set(queue="hourly"), "observe": observe.s(),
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
"""


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    with ExitStack() as stack:
        yield celery_project(tmp_path_factory.mktemp("retries"), stack, tasks=TASKS, settings=SETTINGS)


@pytest.fixture(scope="module", autouse=True)
def web(project):
    web = project.web()
    assert web("send()") is None
    print(project.manage("orbit", "--burst", "--concurrency=2", "--max-tasks=40"))
    return web


@pytest.mark.parametrize(
    ("name", "code", "count"),
    [("quick", "OSError", 10), ("handled", "KeyError", 1), ("moved", "OSError", 1), ("later", "OSError", 1)],
)
def test_each_retry_keeps_its_exception(project, web, name, code, count):
    task_id = web(f"task_id({name!r})")
    errors = project.rows(f"SELECT error FROM orbit_attempt WHERE task_id = '{task_id}' AND state = 'WAITING'")
    assert [f'"code": "{code}"' in error and "Traceback" in error for (error,) in errors] == [True] * count


def test_other_waits_are_no_retries(project):
    retried = project.rows(
        "SELECT DISTINCT h.handler FROM orbit_event e JOIN orbit_task t ON t.task_id = e.task_id"
        " JOIN orbit_handler h ON h.handler_ref = t.handler_ref"
        " WHERE e.type = 'RETRY_SCHEDULED' AND REPLACE(e.data, 'error_code', '') <> e.data"
    )
    assert {name for (name,) in retried} - {"jobs.tasks.observe"} == {"jobs.tasks.flaky", "slow"}


def test_a_burst_outlasts_only_the_waits_that_nobody_asked_for(web):
    states = {"quick": "SUCCESS", "body": "SUCCESS", "interrupted": "SUCCESS", "later": "RETRY"}
    states["future-body"] = "PENDING"
    assert {name: web(f"app.AsyncResult({name!r}).state") for name in states} == states


def test_a_task_behind_a_rate_limit_is_in_its_queue_and_not_scheduled(web):
    assert web("app.AsyncResult('observe').result") == [1, False]


def test_admins_are_mailed_about_failures(project):
    assert "replay or dismiss" in "".join(file.read_text() for file in project.folder.glob("mail/*"))


def test_tasks_with_one_resource_key_do_not_overlap(web):
    assert web("[app.AsyncResult(name).state for name in ('alone-1', 'alone-2')]") == ["SUCCESS"] * 2


@pytest.mark.parametrize(
    ("text", "count"),
    [
        ("Hard time limit (0.1s) exceeded for slow[slow]", 2),
        ("raised error: TimeLimitExceeded", 1),
        ("reject requeue=False: no", 1),
        ("was lost, and its outcome is unknown", 1),
        ("without sending a retry", 1),
        ("the message cannot be read", 1),
    ],
)
def test_sentry_gets_the_failures_that_the_tracer_does_not_log(project, text, count):
    assert (project.folder / "sentry").read_text().count(text) == count


def test_only_one_of_two_followers_gets_to_report_a_loss(web):
    assert web("abandon_twice()") == [True, False]
