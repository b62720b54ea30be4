"""Between them, the tasks send every kind of message from a child to its worker."""

import time

from bank.tasks import hang, record
from celery import shared_task
from celery.exceptions import SoftTimeLimitExceeded

from orbit_sdk.contrib.django import task
from studio import app, late_imports


@task(process=True, takes_context=True)
def render(context, name):
    context.log.info("rendering")
    context.progress(50, "half")
    return record(name)


@task(process=True, atomic=True)
def render_atomically(name):
    return record(name)


@task(process=True, sensitive=True)
def refuse(name):
    raise ValueError(name)


@task
def import_in_worker():
    return late_imports.failures()


@task
def use_results():
    """Calls what the worker imports only when a task needs it."""
    result = render.enqueue("from a task")
    return result.wait(timeout=180).return_value


@shared_task
def import_in_child():
    return late_imports.failures()


@shared_task(bind=True)
def double(self, number):
    if not self.request.retries:
        raise self.retry(countdown=0)
    return 2 * number


@shared_task
def use_control():
    double.apply_async([0], countdown=600).revoke()
    return len(app.control.inspect().active())


@shared_task(soft_time_limit=0.5, time_limit=2)
def overrun():
    try:
        time.sleep(600)
    except SoftTimeLimitExceeded:
        hang()
