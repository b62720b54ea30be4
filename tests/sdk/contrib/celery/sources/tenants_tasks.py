# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F821

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from celery import uuid
from celery.contrib.abortable import AbortableTask
from celery.exceptions import TimeoutError as CeleryTimeout
from celery.result import GroupResult

from orbit_sdk import Done, NotDone, Unknown
from orbit_sdk.contrib.celery.worker.synchronizer import Synchronizer
from orbit_sdk.contrib.django.compat import task_backends
from orbit_sdk.testing import orbit_in_memory
from tests.support.sdk.tenants import current_tenant, use_tenant

TENANTS = ("acme", "globex")
seen = []
schemas = []


@shared_task(orbit={"tags": "order:7", "unique": "index", "resource_key": "printer", "fairness_key": "all"})
def keyed():
    seen.append(current_tenant())


@shared_task
def see(*args):
    seen.append(current_tenant())


@shared_task(bind=True)
def retried(self):
    seen.append(current_tenant())
    if not self.request.retries:
        raise self.retry(countdown=0)


def find_charge():
    return Done(None) if current_tenant() == "acme" or schemas == ["acme"] else NotDone()


@shared_task(orbit={"reconcile": find_charge, "reconcile_after": 0})
def charge():
    seen.append("charged")
    raise Unknown


@signals.task_prerun.connect
def enter_schema(task, **kwargs):
    schemas.append(task.request.get("_schema_name"))


@signals.task_postrun.connect
def leave_schema(**kwargs):
    schemas.pop()


@signals.task_revoked.connect
def see_revoke(**kwargs):
    seen.append(f"revoked for {current_tenant()}")


def of(tenant, function):
    with use_tenant(tenant):
        return function()


def of_each(function):
    return [of(tenant, function) for tenant in TENANTS]


def without_option(function):
    with mock.patch.dict(task_backends["default"].options, CURRENT_TENANT=None):
        return function()


def seen_after(*actions):
    """Call the actions, run the tasks, and return what those have recorded."""
    seen.clear()
    with orbit_in_memory() as orbit:
        for action in actions:
            action()
        orbit.run_pending()
    return sorted(seen, key=str)


def inspected_by(tenant):
    add_workers()
    of_each(lambda: see.apply_async([current_tenant()], countdown=600))
    return [call["request"]["args"] for calls in of(tenant, app.control.inspect().scheduled).values() for call in calls]


@shared_task(orbit={"unique": True})
def see_once():
    seen.append(current_tenant())


@shared_task
def send_from_thread():
    thread = threading.Thread(target=see_once.delay)
    thread.start()
    thread.join()


@shared_task(bind=True, base=AbortableTask)
def report(self, *previous, fails=False):
    self.update_state(state="PROGRESS", meta=f"progress of {current_tenant()}")
    if fails:
        raise LookupError(f"error of {current_tenant()}")
    return f"report of {current_tenant()}"


@shared_task(bind=True, base=AbortableTask)
def visit_tenants(self, foreign_id, in_pool):
    """Reports its progress, and checks for an abort, while another tenant is active."""
    own_id, own_tenant = self.request.id, current_tenant()

    def visit():
        with use_tenant("globex"):
            self.update_state(own_id, "PROGRESS")
            progress = of(own_tenant, lambda: app.AsyncResult(own_id).state)
            of(own_tenant, lambda: self.AsyncResult(own_id).abort())
            return [progress, self.is_aborted(task_id=own_id), app.AsyncResult(foreign_id).state]

    if not in_pool:
        return visit()
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(visit).result()


def finished(tenant, canvas):
    """Run the canvas, and return its ID. Its deliveries are deleted, as the synchronizer does."""
    with orbit_in_memory() as orbit:
        result = of(tenant, canvas.delay)
        if isinstance(result, GroupResult):
            of(tenant, result.save)
        orbit.run_pending()
    Delivery.objects.all().delete()
    return result.id


def read_by_each(read, celery_id):
    """Return what acme, globex and code without a tenant get."""

    def attempt():
        try:
            return str(read(celery_id))
        except Exception as error:
            return type(error).__name__

    return [of(tenant, attempt) for tenant in (*TENANTS, None)]


def result_after(control):
    celery_id = finished("acme", report.s())
    of("globex", lambda: control(celery_id))
    return of("acme", lambda: app.AsyncResult(celery_id).result)


def group_after_delete_by(tenant):
    group_id = finished("acme", group(report.s()))
    of(tenant, app.GroupResult(group_id, []).delete)
    return app.GroupResult.restore(group_id) is not None


def state_of_waiting_task_after(control):
    celery_id = of("acme", report.delay).id
    of("globex", lambda: control(celery_id))
    return of("acme", lambda: app.AsyncResult(celery_id).state)


def read_while_it_is_sent():
    """Globex begins to wait for an ID before acme's task has it."""
    result, runs = app.AsyncResult(uuid()), []

    def run_once():
        if not runs:
            runs.append(finished("acme", report.s().set(task_id=result.id)))

    with use_tenant("globex"):
        with suppress(CeleryTimeout):
            return result.get(timeout=0.5, interval=0.01, on_interval=run_once, propagate=False)
        return result.result


def owners_after_pruning():
    kept, forgotten = (finished("acme", report.s()) for _ in range(2))
    saved = finished("acme", group(report.s()))
    app.AsyncResult(forgotten).forget()
    owners = apps.get_model("orbit_celery.ResultOwner").objects
    owners.update(check_at=0)
    with orbit_in_memory() as orbit:
        Synchronizer(app, orbit).catch_up()
    return [owners.filter(celery_id=one).exists() for one in (kept, forgotten, saved)]


def use_backend(url):
    app.conf.update(CELERY_RESULT_BACKEND=url, result_backend=url)
    app._backend = app._get_backend()


def in_event_loop(function):
    async def call():
        return function()

    return asyncio.run(call())
