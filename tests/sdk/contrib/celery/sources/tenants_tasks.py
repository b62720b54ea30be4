# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F821

from orbit_sdk import Done, NotDone, Unknown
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
