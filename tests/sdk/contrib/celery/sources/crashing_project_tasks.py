# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F401
import ctypes
import json
import os
import signal
import time
from pathlib import Path
from celery import Task, chord, shared_task
from django.db import close_old_connections, connection, transaction
from django_celery_results.backends import DatabaseBackend
from django_celery_results.models import GroupResult as Written
from jobs import app
from orbit_sdk import Done, RetryPolicy, Unknown
from orbit_sdk.contrib.celery.models import Delivery
from orbit_sdk.contrib.celery.project import orbit_backend
from orbit_sdk.contrib.celery.worker import synchronizer, execution
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.encoding.names import reference_of
from orbit_sdk.tasks.controls import DirectControl
from orbit_sdk.worker.databases import guard
from tests.support.waiting import eventually

execution.COMMIT_PAUSES = (0.0, 0.1)
synchronizer.ROUTINE_SECONDS = 1


def reach(name, point, self=None):
    """Count this visit, and run the statement that the test has planned for it."""
    with open(f"{name}.{point}", "a") as visits:
        earlier = visits.tell()
        visits.write("x")
    plan = Path(f"{name}.plan")
    statements = json.loads(plan.read_text()).get(point, []) if plan.exists() else []
    if earlier < len(statements):
        exec(statements[earlier])


def die():
    os.kill(os.getpid(), signal.SIGKILL)


def wait_for(gate):
    while not Path(gate).exists():
        time.sleep(0.05)


class Backend(DatabaseBackend):
    def _store_result(self, task_id, result, state, *args, **kwargs):
        reach(task_id, state)
        return super()._store_result(task_id, result, state, *args, **kwargs)

    def _forget(self, task_id):
        reach(task_id, "forget")
        super()._forget(task_id)


class Hooked(Task):
    def before_start(self, name, *rest):
        reach(name, "before_start")

    def on_success(self, value, name, *rest):
        reach(name, "on_success")

    def on_retry(self, error, name, *rest):
        reach(name, "on_retry")

    def on_failure(self, error, name, *rest):
        reach(name, "on_failure")


@shared_task
def errback(request, error, traceback):
    reach(request.id, "errback")


@shared_task
def sent_errback(name):
    reach(name, "sent_errback")


def write_durably(name):
    with transaction.atomic(durable=True):
        Written.objects.create(group_id=os.urandom(8).hex(), content_type=name)


def query_slowly():
    """Take longer than Orbit allows its own statements. SQLite has no such limit."""
    if sleep := {"postgresql": "pg_sleep", "mysql": "SLEEP"}.get(connection.vendor):
        connection.cursor().execute(f"SELECT {sleep}({guard.RESPONSE_SECONDS + 2})")


def define(name, **options):
    def run(self, value="value"):
        if name == "atomic":
            Written.objects.create(group_id=os.urandom(8).hex(), content_type=self.request.id)
        reach(self.request.id, "run", self)
        return value

    return shared_task(name=name, base=Hooked, bind=True, **{"max_retries": None, **options})(run)


plain = define("plain")
late = define("late", acks_late=True)
lost_0 = define("lost_0", retry_on_worker_lost=True, max_retries=0)
lost_1 = define("lost_1", retry_on_worker_lost=True, max_retries=1)
late_lost_0 = define("late_lost_0", retry_on_worker_lost=True, max_retries=0, acks_late=True)
atomic = define("atomic", orbit={"atomic": True})
retried = define("retried", orbit={"retry": RetryPolicy.safe(2, initial_backoff_ms=100)})
unique = define("unique", orbit={"unique": True})
reconciled = define("reconciled", acks_late=True, orbit={"reconcile": lambda value="value": Done(f"found {value}")})
keyed = define("keyed", orbit={"fairness_key": lambda value: f"f-{value}", "resource_key": lambda value: f"r-{value}"})


def send(name, call, shape):
    first, other, last = call.set(task_id=name), plain.si("other"), plain.s().set(task_id=f"{name}-next")
    if shape == "chord":
        chord([first, other], last.on_error(errback.s())).delay()
    elif shape == "before_chord":
        (first | chord([plain.s(), other], last)).delay()
    else:
        (first | last).delay()


@transaction.atomic
def send_and(name, statement):
    send(name, plain.s(), "chain")
    exec(statement)


def entries_of(name):
    return OutboxEntry.objects.filter(key__startswith=f"{name}:").order_by("pk")


def deliveries_of(name):
    return Delivery.objects.filter(id_digest=reference_of(name))


def client():
    return orbit_backend().client


def task_of(name):
    task_id = entries_of(name).values_list("task_id", flat=True).first()
    task = client().get_task(task_id) if task_id else None
    while task and task.replayed_as:
        task = client().get_task(task.replayed_as)
    return task


def cancel(name):
    task = eventually(lambda: task_of(name))  # A task can start before the relay has recorded its ID.
    DirectControl(client(), task.task_id).cancel(None)


def replay(name, **options):
    client().replay_task(os.urandom(8).hex(), task_of(name).task_id, **options)


def decide(name, decision, **options):
    task = task_of(name)
    client().reconcile_task(task.task_id, task.revision, decision, "checked", **options)
