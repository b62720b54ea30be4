# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F401, F811
import asyncio
import atexit
import json
import multiprocessing
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
import billiard
from celery import bootsteps, chord, shared_task, signals
from django.conf import settings
from django.core.cache import caches
from django.db import connection
from django.dispatch import Signal
from jobs import app
from orbit_sdk.contrib.celery.models import Delivery
from orbit_sdk.contrib.celery.project import orbit_backend
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.models import OutboxEntry
from tests.support.waiting import eventually

saved, scratch, kept = Signal(), tempfile.TemporaryDirectory(dir="."), []


def note(event, **fields):
    with open(os.environ.get("NOTES", os.devnull), "a") as notes:
        notes.write(json.dumps({"event": event, "pid": os.getpid(), **fields}) + "\n")


def note_signal(signal, how=None, **_):
    note(signal.name, threads=threading.active_count(), how=how)


for name in ("init", "ready", "process_init", "process_shutdown", "shutting_down"):
    getattr(signals, f"worker_{name}").connect(note_signal)
atexit.register(note, "inherited_exit_handler")


@signals.worker_ready.connect
def note_queues(sender, **_):
    note("queues", names=[queue.name for queue in sender.task_consumer.queues])


@signals.worker_init.connect
def prepare(**_):
    OutboxEntry.objects.exists()
    if os.environ.get("SENTRY"):
        import sentry_sdk
        from sentry_sdk.transport import Transport

        class Buffer(Transport):
            def capture_envelope(self, envelope):
                kept.append(envelope)

            def flush(self, *args, **kwargs):
                note("flushed", count=len(kept))

        sentry_sdk.init("http://key@127.0.0.1/1", transport=Buffer, default_integrations=False)


@signals.worker_process_init.connect
def prepare_child(**_):
    atexit.register(note, "own_exit_handler")
    if Path("children-fail").exists():
        os._exit(3)
    if Path("children-are-slow").exists():
        note("slow_child")
    while Path("children-are-slow").exists():
        time.sleep(0.05)


def refuse_fork(event, arguments):
    if event == "os.fork" and Path("forks-fail").exists():
        raise BlockingIOError("no more processes")


sys.addaudithook(refuse_fork)


class Liveness(bootsteps.StartStopStep):
    requires = {"celery.worker.components:Timer"}

    def start(self, parent):
        parent.timer.call_after(0.1, note, ("timer",), {"hostname": parent.hostname})

    def stop(self, parent):
        note("step_stopped")


class OfConsumer(Liveness):
    requires = {"celery.worker.consumer:Tasks"}


class Receiving(bootsteps.Step):
    def __init__(self, parent, **options):
        signals.task_prerun.connect(self.before)

    def before(self, **_):
        note("step_received")


class Needy(bootsteps.StartStopStep):
    def start(self, parent):
        parent.hub.call_soon(print)


app.steps["worker"] |= {Liveness, Receiving, *([Needy] if os.environ.get("NEEDY") else [])}
app.steps["consumer"].add(OfConsumer)


@shared_task(name="evaluate", bind=True)
def evaluate(self, expression):
    return eval(expression)


@shared_task(name="elsewhere")
def elsewhere():
    return "ran"


def hold(name):
    note(name)
    while not Path(name).exists():
        time.sleep(0.05)
    return name


held, held_late = shared_task(name="held")(hold), shared_task(name="late", acks_late=True)(hold)


def hold_hook(self, outcome, task_id, *_):
    hold(task_id)


@shared_task(name="hooked", on_success=hold_hook, on_failure=hold_hook)
def hooked(expression):
    return eval(expression)


def active():
    return {one["id"]: one["worker_pid"] for node in (app.control.inspect().active() or {}).values() for one in node}


@shared_task
def errback(request, error, traceback):
    note("errback", error=repr(error))


def receivers():
    return [answer for _, answer in saved.send(None)]


@task(process=True)
def spawned():
    return receivers()


@task(process=True)
def with_pools():
    import django

    with multiprocessing.Pool(1, initializer=django.setup) as new, multiprocessing.get_context("fork").Pool(1) as fork:
        return [multiprocessing.get_start_method(), has_entries(), new.apply(has_entries), fork.apply(has_entries)]


def has_entries():
    return OutboxEntry.objects.exists()


def value_of(result):
    result.wait(200)
    return result.return_value


def task_id_of(celery_id):
    # A task can end before the relay has recorded its ID.
    return eventually(lambda: OutboxEntry.objects.get(key__startswith=celery_id).task_id)


def task_of(celery_id):
    return orbit_backend().client.get_task(task_id_of(celery_id))
