"""The tasks of the scenarios."""

import json
import os
import signal
import time
from contextlib import nullcontext, suppress

from celery import exceptions, shared_task, signals, signature
from celery.utils.log import get_task_logger
from django.db import transaction
from kombu.serialization import register

from .driver import ON_ORBIT, until
from .journal import FOLDER, Hooked, events_of, note

for name in ("reversed", "forbidden"):
    register(name, lambda value: json.dumps(value)[::-1], lambda text: json.loads(text[::-1]), f"text/x-{name}")

task = shared_task(base=Hooked)
bound_task = shared_task(base=Hooked, bind=True)


@signals.task_prerun.connect
def wait_for_earlier_runs(sender, **_):
    """Celery's worker sends a retry before it stores RETRY, which could then overwrite the retry's result."""
    if not ON_ORBIT and isinstance(sender, Hooked) and sender.request.retries:
        until(lambda: events_of(sender.request).count("task_postrun") >= sender.request.retries)


@task
def add(x, y):
    return x + y


@task
def total(numbers):
    return sum(numbers)


@task
def echo(value):
    return value


@task
def describe(*args, **kwargs):
    return ascii((args, kwargs))


@task
def fail(*_):
    raise ValueError("no")


@task
def unserializable():
    return object()


@task
def throw(name, **arguments):
    raise getattr(exceptions, name)(**arguments)


@task
def crash():
    os.kill(os.getpid(), signal.SIGKILL)


@task
def wait_for_another():
    add.AsyncResult("another").get(timeout=1)


@task
def call_in_place():
    return [add(1, 2), add.apply((3, 4)).result]


@task
def log():
    get_task_logger(__name__).warning("a line from a task")


@task
def mark(name):
    (FOLDER / name).touch()


@shared_task
def errback(request, exc, traceback):
    note(request.id, "errback", exc)


@bound_task
def read_request(self, *names):
    return [getattr(self.request, name) for name in names]


@shared_task(base=Hooked, ignore_result=True, bind=True)
def quiet(self):
    if not self.request.retries:
        raise self.retry(countdown=0)
    return 1


class Wrapping(Hooked):
    def __call__(self, *args, **kwargs):
        return ["wrapped", super().__call__(*args, **kwargs)]


@shared_task(base=Wrapping, bind=True, autoretry_for=(KeyError,), default_retry_delay=0)
def wrapped(self):
    return {1: self.request.called_directly}[self.request.retries]


class Fragile(Hooked):
    def before_start(self, task_id, args, kwargs):
        if "before_start" in args:
            raise KeyError("before_start")
        if "retry" in args and not self.request.retries:
            raise self.retry(countdown=0)

    def on_success(self, retval, task_id, args, kwargs):
        if "on_success" in args:
            raise KeyError("on_success")


@shared_task(base=Fragile)
def fragile(hook):
    return hook


@bound_task
def retry_once(self, value, *, in_transaction=False, **options):
    if not self.request.retries:
        with transaction.atomic() if in_transaction else nullcontext():
            raise self.retry(countdown=0, **options)
    return [value, self.request.delivery_info["routing_key"]]


@bound_task
def retry_forever(self):
    raise self.retry(countdown=0, max_retries=1)


@shared_task(base=Hooked, bind=True, autoretry_for=(KeyError,), max_retries=2, default_retry_delay=0)
def flaky(self, failures):
    if self.request.retries < failures:
        raise KeyError(self.request.retries)
    return self.request.retries


@shared_task(base=Hooked, bind=True, acks_late=True)
def requeue_once(self):
    if not self.request.delivery_info["redelivered"]:
        raise exceptions.Reject("later", requeue=True)
    return self.request.retries


@bound_task
def keep_own_state(self):
    self.update_state(state="PARKED", meta={"at": 1})
    raise exceptions.Ignore()


@bound_task
def become(self, other, *, in_transaction=False):
    with transaction.atomic() if in_transaction else nullcontext():
        return self.replace(signature(json.loads(other)))


@shared_task(base=Hooked, bind=True, track_started=True)
def gated(self, *, progress=None, survives=False):
    """Runs until a file named after its ID exists."""
    caught = BaseException if ON_ORBIT else Exception  # In Celery, a task that catches its exit races with the kill.
    with suppress(caught) if survives else nullcontext():
        if progress:
            self.update_state(state="PROGRESS", meta=progress)
        (FOLDER / f"{self.request.id}.started").touch()
        while not (FOLDER / self.request.id).exists():
            time.sleep(0.05)
        return "released"
    return "survived"


@shared_task
def clock():
    return time.time()


@shared_task(rate_limit="1/s")
def limited_clock():
    return time.time()


@shared_task(rate_limit="1/h")
def hourly():
    return "ran"


@shared_task(bind=True)
def visit(self, workers, *, retry=False):
    """Adds the name of this worker to the list."""
    workers = [*workers, os.environ["WORKER"]]
    if retry:
        raise self.retry(args=[workers], kwargs={}, countdown=0)
    return workers
