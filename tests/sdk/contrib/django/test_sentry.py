"""Sentry gets one event for each failure of a sensitive task, and neither it nor structlog gets the arguments."""

import json
from contextlib import ExitStack

import pytest

from tests.support.sdk.celery_project import celery_project
from tests.support.sdk.node_project import SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.timeout(600)]
SECRET = "s3cret-77f0a1b2"
SETTINGS = """
import logging, sentry_sdk, structlog
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport

class ToFile(Transport):
    def capture_envelope(self, envelope):
        for item in envelope.items:
            with open(f"sentry-{item.type}", "ab", buffering=0) as file:
                file.write(item.get_bytes() + b"\\n")

def add_error(event, hint):
    event.setdefault("extra", {})["own"] = repr(hint.get("exc_info"))
    return event

sentry_sdk.init(
    "http://key@127.0.0.1/1", transport=ToFile, before_send=add_error, attach_stacktrace=True, traces_sample_rate=1,
    integrations=[LoggingIntegration(event_level=logging.ERROR)],
)
structlog.configure([structlog.processors.dict_tracebacks, structlog.processors.JSONRenderer()])
OPTIONS["MIDDLEWARE"] = ["jobs.tasks.choose_middleware"]
"""
TASKS = """
import logging, os, time
from contextlib import contextmanager, nullcontext
import sentry_sdk, structlog
from celery import Task, shared_task, signals
from django.db import connection
from orbit_sdk import Unknown
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.sentry import report_to_sentry
from orbit_sdk.tasks import hangs
from orbit_sdk.worker.running import stuck

hangs.REPORT_AFTER_SECONDS = 0
stuck.OVERDUE_SECONDS = stuck.GRACE_SECONDS = 600

@contextmanager
def own_middleware(context):
    with sentry_sdk.isolation_scope():
        try:
            yield
        except Exception as error:
            sentry_sdk.capture_exception(error)
            raise

def choose_middleware(context):
    others = {"jobs.tasks.bare": nullcontext, "jobs.tasks.own": own_middleware}
    return others.get(context.task.handler, report_to_sentry)(context)

def secret():
    return os.environ["ARGUMENT"]

def fail(name, token):
    derived = token.upper()
    sentry_sdk.add_breadcrumb(message=token)
    logging.warning("sending", extra={"link": token})
    with sentry_sdk.start_span(name=token):
        try:
            raise ValueError(f"{name} {token}")
        except ValueError:
            structlog.get_logger().exception("structured", link=token)
            raise

@task(sensitive=True)
def in_thread(token):
    connection.cursor().execute("SELECT %s", [token.upper()])
    fail("thread", token)

@task(sensitive=True)
def bare(token):
    fail("bare", token)

@task(sensitive=True)
def own(token):
    fail("own", token)

@task(sensitive=True)
async def in_loop(token):
    fail("loop", token)

@task(sensitive=True, process=True)
def in_process(token):
    fail("process", token)

@task(sensitive=True, steps=True, retry=1, takes_context=True)
def in_step(context, token):
    context.step("send", fail, "step", token)

def ask(token):
    if not os.path.exists("asked"):
        open("asked", "w").close()
        fail("reconcile", token)

@task(sensitive=True, reconcile=ask, reconcile_after=1)
def unsure(token):
    raise Unknown(f"unknown {token}")

@task(sensitive=True, timeout=600, takes_context=True)
def hanging(context, token):
    context._context._cancel("ATTEMPT_TIMEOUT")  # A short timeout could end before the task starts.
    while not os.path.exists("release"):
        time.sleep(0.1)

@task
def ordinary(word):
    fail("ordinary", word)

class Hooked(Task):
    def on_failure(self, error, task_id, args, kwargs, info):
        sentry_sdk.capture_message(f"hook {args[0]}")

@signals.task_failure.connect
def receive(args, **kwargs):
    fail("signal", args[0])

@shared_task(base=Hooked, orbit={"sensitive": True})
def of_celery(token):
    fail("celery", token)

@task(sensitive=True, unique=lambda token: int(token))
def refused(token):
    pass

@shared_task(orbit={"sensitive": True, "unique": lambda token: float(token)})
def refused_by_celery(token):
    pass

def send():
    for one in (in_thread, bare, own, in_loop, in_process, in_step, unsure, hanging):
        one.enqueue(secret())
    of_celery.delay(secret())
    for enqueue in (refused.enqueue, lambda token: refused.enqueue_many([([token], {})]), refused_by_celery.delay):
        try:
            enqueue(secret())
        except Exception:
            sentry_sdk.capture_exception()
            logging.exception("not enqueued")
    sentry_sdk.capture_message("enqueued")
    sentry_sdk.flush()
"""
PLACES = ("thread", "bare", "own", "loop", "process", "step", "unknown", "reconcile", "celery", "hook", "signal")
HANG = "jobs.tasks.hanging exceeded its timeout of 600 s and is still running"
EXPECTED = [
    *(f"{place} ***" for place in PLACES),
    HANG,
    "invalid literal for int() with base 10: '***'",
    "calls[0]: invalid literal for int() with base 10: '***'",
    "could not convert string to float: '***'",
    "enqueued",
]


def events_of(project):
    return [json.loads(line) for line in (project.folder / "sentry-event").read_text().split("\n")[:-1]]


def title_of(event):
    return event["exception"]["values"][-1]["value"] if "exception" in event else event.get("message")


def titles_of(project):
    return sorted(filter(None, map(title_of, events_of(project))))


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    with ExitStack() as stack:
        project = celery_project(tmp_path_factory.mktemp("sentry"), stack, tasks=TASKS, settings=SETTINGS)
        worker = project.start("worker", "orbit", "--processes", "1", "--concurrency", "3")
        web = project.web(ARGUMENT=SECRET)
        assert web("send()") is None
        worker.wait_until_ready()
        eventually(lambda: set(titles_of(project)) >= set(EXPECTED), SECONDS, describe=lambda: titles_of(project))
        (project.folder / "release").touch()
        web("ordinary.enqueue('word').wait(200).id")
        worker.process.terminate()
        worker.process.wait(SECONDS)
        yield project


def test_each_failure_is_one_event(project):
    assert titles_of(project) == sorted([*EXPECTED, "ordinary word"])


def test_nothing_that_is_sent_or_logged_has_the_argument(project):
    texts = {file.name: file.read_text() for file in (*project.folder.glob("sentry-*"), project.folder / "worker.log")}

    assert [name for name, text in texts.items() if SECRET in text.lower()] == []
    assert '"exc_value": "thread ***"' in texts["worker.log"]


@pytest.mark.parametrize(
    ("title", "task", "function", "variable"),
    [
        ("thread ***", "jobs.tasks.in_thread", "fail", None),
        ("bare ***", None, "fail", None),
        (HANG, "jobs.tasks.hanging", "hanging", None),
        ("ordinary word", "jobs.tasks.ordinary", "fail", "'WORD'"),
    ],
)
def test_an_event_has_its_stack_and_only_an_ordinary_tasks_variables(project, title, task, function, variable):
    (event,) = [one for one in events_of(project) if title_of(one) == title]
    frames = {frame["function"]: frame for frame in event["exception"]["values"][-1]["stacktrace"]["frames"]}

    assert event.get("tags", {}).get("task") == task
    assert frames[function].get("vars", {}).get("derived") == variable
    assert title in event["extra"]["own"]
