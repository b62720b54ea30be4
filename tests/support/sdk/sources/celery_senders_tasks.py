# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F401
# ruff: noqa: B006, B028
import asyncio
import json
import logging
import os
import time
import warnings
from contextlib import contextmanager
from datetime import datetime
from decimal import Decimal
from functools import reduce
from unittest import mock

from celery import Celery, bootsteps, chord, group, shared_task, signals
from celery.utils import worker_direct
from celery.utils.log import get_task_logger
from django.apps import apps
from django.conf import settings
from django.core.checks import run_checks
from django.db import connection, connections, transaction
from django.test import TestCase, override_settings
from django.test.utils import CaptureQueriesContext
from kombu import Exchange, Queue
from kombu.common import Broadcast

from jobs import app
from orbit_sdk import SubmitTask
from orbit_sdk.contrib.celery.models import Delivery, Worker
from orbit_sdk.contrib.django.models import OutboxEntry


@shared_task
def echo(value):
    return ascii(value)


@shared_task(bind=True, orbit={"resource_key": lambda name: name, "fairness_key": "declared"})
def annotated(self, name):
    pass


@shared_task(orbit={"tags": lambda order: "order:" + order})
def tagged(order):
    pass


@shared_task(bind=True)
def invert(self, number):
    if not self.request.retries:
        raise self.retry(countdown=600)
    return 1 / number


@shared_task
def noisy():
    print("noise from print")
    get_task_logger(__name__).warning("noise from the task's logger")
    logging.getLogger("other").warning("noise from another logger")
    warnings.warn("noise from a warning")
    raise ValueError("noise from an exception")


def sent(result):
    entries = OutboxEntry.objects.filter(key__startswith=f"{result}:")
    return [json.loads(entry.request) for entry in entries]


def clear():
    for model in (OutboxEntry, Delivery, Worker):
        model.objects.all().delete()


def counts():
    return [OutboxEntry.objects.count(), Delivery.objects.count()]


def statements_of(function):
    """Count them with a clock that stands still, because a slow group is written in more parts."""
    with CaptureQueriesContext(connection) as queries, mock.patch("time.monotonic", return_value=time.monotonic()):
        function()
    return len(queries)


def sent_values():
    requests = OutboxEntry.objects.order_by("pk").values_list("request", flat=True)
    return [json.loads(request)["payload"]["args"][0] for request in requests]


def send_group(meanwhile):
    """Send a group of ten, and call `meanwhile` from a receiver after six of them."""

    def receive(body, **kwargs):
        if tuple(body[0]) == (6,):
            meanwhile()

    signals.before_task_publish.connect(receive)
    try:
        group([echo.s(number) for number in range(10)]).delay()
    finally:
        signals.before_task_publish.disconnect(receive)


def sent_before_last_member(canvas_of):
    """Return the number of entries at the time when a generator yields the last of ten members."""
    seen = []

    def members():
        yield from map(echo.s, range(9))
        seen.append(OutboxEntry.objects.count())
        yield echo.s(9)

    canvas_of(members()).delay()
    return seen[0]


def atomically(function, rollback=False):
    with transaction.atomic():
        value = function()
        transaction.set_rollback(rollback)
    return value


def in_loop(function):
    async def view():
        return function()

    return asyncio.run(view())


def in_fork(function):
    connection.close()
    if not (pid := os.fork()):
        try:
            function()
        finally:
            os._exit(0)
    os.waitpid(pid, 0)


def disconnect():
    counts()
    if connection.vendor != "mysql":
        return connection.connection.close()
    other = connection.copy()  # mysqlclient treats a connection that was closed differently from one that was lost.
    other.cursor().execute("KILL %s", [connection.connection.thread_id()])
    other.close()


def keeps_pooled_connection(function):
    connection.close()
    with (
        mock.patch.dict(connection.settings_dict["OPTIONS"], pool=True),
        mock.patch.object(type(connections["default"]), "pool", None),  # The tests do not install psycopg_pool.
    ):
        function()
    return connection.connection is not None


def channel():
    return app.connection().channel()


def level(priority, order):
    with mock.patch.dict(app.conf.broker_transport_options, priority_order=order):
        return sent(echo.apply_async([1], priority=priority))[0]["priority"]


def level_with(priority, **conf):
    with mock.patch.dict(app.conf.changes, {f"CELERY_{name.upper()}": value for name, value in conf.items()}):
        return sent(echo.apply_async([1], priority=priority))[0]["priority"]


def sent_with(member, options={}, **attributes):
    """Send `echo` while it has these attributes, and return a member of its request."""
    with mock.patch.multiple(app.tasks[echo.name], create=True, priority=None, **attributes):
        return sent(echo.apply_async([1], **options))[0].get(member)


def has_success_hooks(signal):
    from orbit_sdk.contrib.celery import internals

    with mock.patch.object(getattr(signals, signal), "receivers", [object()]):
        return internals.has_success_hooks(app.tasks[echo.name])


def add_workers():
    status = {"processes": [], "started_at": time.time(), "in_hooks": {}}
    description = json.dumps({"queues": ["celery"], "tasks": ["one"], "concurrency": 2, **status})
    for host in "ab":
        Worker.objects.create(name=f"celery@{host}:1", description=description, seen_at=time.time() + 3600)


@contextmanager
def in_test_case():
    from orbit_sdk.testing import orbit_in_memory

    TestCase.setUpClass()
    try:
        with orbit_in_memory() as orbit:
            yield orbit
    finally:
        TestCase.tearDownClass()
        TestCase.doClassCleanups()


def in_memory(send, act=lambda orbit, result: None):
    with in_test_case() as orbit:
        result = send()
        orbit.run_pending()
        act(orbit, result)
        orbit.run_pending()
        return [result.state, result.result]


def resubmit(orbit, args):
    task = orbit.get_task(Delivery.objects.get().task_id)
    edited = {**task.payload, "args": args}
    orbit.submit_task("key", SubmitTask("celery", task.handler, edited, handler_version="celery"))


def round_trip(value, **options):
    with in_test_case() as orbit:
        result = echo.apply_async([value], **options)
        orbit.run_pending()
        return {"same": result.get() == ascii(value), "readable": "args" in sent(result)[0]["payload"]}


class Step(bootsteps.ConsumerStep):
    pass


class WithoutCelery:
    def allow_migrate(self, db, app_label, **hints):
        return app_label != "orbit_celery"


def check(task={}, prepare=lambda app: None, django={}, environ={}, name="jobs.tasks:checked", **conf):
    global checked
    checked = Celery("checked", set_as_current=False, fixups=[])
    checked.conf.update({"broker_url": "orbit://", **conf})
    checked.task(**{"name": "one", "shared": False, **task})(echo.run)
    prepare(checked)
    backend = {**settings.TASKS["default"], "OPTIONS": {**settings.OPTIONS, "CELERY_APP": name}}
    with (
        override_settings(**{"TASKS": {"default": backend}, **django}),
        mock.patch.dict(os.environ, environ),
        mock.patch.object(connection, "cursor", side_effect=AssertionError("a check has made a query")),
    ):
        # With a database, Django's own check of a JSONField would query SQLite.
        found = [one for one in run_checks(databases=[]) if one.id.startswith("orbit_celery.")]
    return [[one.id.partition(".")[2], one.is_serious(), str(one)] for one in found]


def check_with_receiver(signal):
    receiver = signal.connect(lambda **_: None)
    try:
        return check()
    finally:
        signal.disconnect(receiver)
