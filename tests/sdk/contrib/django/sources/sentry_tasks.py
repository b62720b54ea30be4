# ruff: noqa: F841
import logging
import os
import time
from contextlib import contextmanager, nullcontext
import sentry_sdk
import structlog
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
