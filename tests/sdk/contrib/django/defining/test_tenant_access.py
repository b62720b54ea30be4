"""While a tenant is active, other tasks do not exist, and all of a task's code runs with the task's tenant."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from unittest.mock import patch

import pytest
from asgiref.sync import async_to_sync
from django.db import transaction
from django.tasks.signals import task_finished, task_started

from orbit_sdk import App, Config, Done, Fail, NotDone, Unknown
from orbit_sdk.contract.limits import NO_SUCH_TASK
from orbit_sdk.contrib.django import OrbitBackend, task
from orbit_sdk.contrib.django.compat import TaskResultDoesNotExist
from orbit_sdk.contrib.django.models import OutboxEntry
from tests.support.sdk.backend import orbit as orbit
from tests.support.sdk.backend import settings_of
from tests.support.sdk.tenants import OPTIONS, current_tenant, restore_tenant, use_tenant

pytestmark = pytest.mark.django_db
SEEN = []


def see(*args, **kwargs):
    SEEN.append(current_tenant())


@pytest.fixture(autouse=True)
def project(orbit, settings):
    settings.TASKS = settings_of(**OPTIONS)
    SEEN.clear()
    with patch.dict(OrbitBackend.known_tasks, clear=True):
        yield


# -- Other tenants' tasks

USES = {
    "get_result": lambda result: result.task.get_result(result.id),
    "aget_result": lambda result: async_to_sync(result.task.aget_result)(result.id),
    "before": lambda result: result.task.get_backend().find_results(tag="order:7", before=result.id),
    "refresh": lambda result: result.refresh(),
    "wait": lambda result: result.wait(0),
    "cancel": lambda result: result.cancel(),
    "cancel the tree": lambda result: result.cancel(children=True),
    "signal": lambda result: result.signal("go"),
    "progress": lambda result: result.progress,
    "refusals": lambda result: result.refusals,
    "waiting_for": lambda result: result.waiting_for,
    "replay": lambda result: result.replay(),
    "child_counts": lambda result: result.child_counts(),
}


@pytest.mark.smoke
@pytest.mark.parametrize("owner", ["acme", None])
@pytest.mark.parametrize("place", ["unsent", "sent", "pruned from the outbox", "direct"])
def test_the_task_of_another_does_not_exist(orbit, settings, owner, place):
    if place == "direct":
        settings.TASKS = settings_of(**OPTIONS, SUBMIT_SECONDS=1)
    with use_tenant(owner):
        result = task(key="invoice:7")(see).enqueue()
    if place != "unsent":
        orbit.advance(0)
    if place == "pruned from the outbox":
        OutboxEntry.objects.all().delete()

    with use_tenant("globex"):
        for use in USES.values():
            with pytest.raises(TaskResultDoesNotExist) as raised:
                use(result)
            assert str(raised.value) == f"{result.id}: {NO_SUCH_TASK}"

    orbit.run_pending()
    assert SEEN == [owner]


@pytest.mark.parametrize("active", ["acme", None])
@pytest.mark.parametrize("options", [{}, {"SUBMIT_SECONDS": 1}], ids=["outbox", "direct"])
def test_a_task_exists_for_its_tenant_and_while_none_is_active(orbit, settings, active, options):
    settings.TASKS = settings_of(**OPTIONS, **options)
    with use_tenant("acme"):
        result = task(see).enqueue()
    orbit.advance(0)

    with use_tenant(active):
        assert result.task.get_result(result.id).tags == ("tenant:acme",)
        result.cancel()
        orbit.run_pending()
        assert result.wait(0).metadata["orbit_state"] == "CANCELED"


# -- A task's code


def charge():
    see()
    raise Unknown


def find_charge():
    return Done("found") if current_tenant() == "acme" else NotDone()


async def afind_charge():
    return find_charge()


def pay(context, is_async=False):
    reconcile = afind_charge if is_async else find_charge
    return context.using(once=True, reconcile=reconcile, reconcile_after=0).step("charge", charge)


@pytest.mark.parametrize("is_async", [False, True])
def test_the_reconcile_function_of_a_step_has_the_tenant(orbit, is_async):
    with use_tenant("acme"):
        result = task(takes_context=True, steps=True)(pay).enqueue(is_async)

    orbit.run_pending()

    assert SEEN == ["acme"]
    assert orbit.get_task(result.id).result == "found"


def as_acme():
    return use_tenant("acme")


def test_the_reconcile_function_of_a_step_runs_in_the_middleware_of_an_app(orbit):
    app = App(Config(middleware=[as_acme]), client=orbit)
    handle = app.task(name="pay", takes_context=True, steps=True)(pay).delay()

    orbit.run_pending(app)

    assert SEEN == ["acme"]
    assert orbit.get_task(handle.task_id).result == "found"


def refuse_after_the_charge():
    if SEEN:
        raise Fail("SUSPENDED")
    return as_acme()


def test_a_failing_middleware_says_nothing_about_a_step(orbit, settings):
    settings.TASKS = settings_of(MIDDLEWARE=[refuse_after_the_charge])
    result = task(takes_context=True, steps=True)(pay).enqueue()

    orbit.run_pending()

    assert orbit.get_task(result.id).state == "UNKNOWN"


@contextmanager
def log_attempt(context):
    try:
        yield
    finally:
        SEEN.append(f"attempt {context.attempt}")


def restore_tenant_and_add_argument(context):
    context.args.append("added")
    return restore_tenant(context)


def see_arguments(*args):
    SEEN.append(args)


@pytest.fixture
def receivers():
    for signal in (task_started, task_finished):
        signal.connect(see)
    yield
    for signal in (task_started, task_finished):
        signal.disconnect(see)


def test_receivers_have_the_tenant_and_repeat_no_other_middleware(orbit, settings, receivers):
    settings.TASKS = settings_of(**OPTIONS | {"MIDDLEWARE": [log_attempt, restore_tenant]})
    with use_tenant("acme"):
        task(see).enqueue()

    orbit.run_pending()

    assert SEEN == ["acme", "acme", "attempt 1", "acme"]


def test_the_tenants_middleware_may_use_the_whole_context(orbit, settings, receivers):
    settings.TASKS = settings_of(**OPTIONS | {"MIDDLEWARE": [restore_tenant_and_add_argument]})
    with use_tenant("acme"):
        task(see_arguments).enqueue()

    orbit.run_pending()

    assert SEEN == ["acme", ("added",), "acme"]


def see_after_commit():
    transaction.on_commit(see)


@pytest.mark.django_db(transaction=True)
def test_the_callback_of_an_atomic_task_has_the_tenant(orbit):
    with use_tenant("acme"):
        task(atomic=True)(see_after_commit).enqueue()

    orbit.run_pending()

    assert SEEN == ["acme"]


def decline():
    raise Fail("DECLINED")


def lose_answer():
    raise Unknown


def follow(outcome=None):
    pass


@pytest.mark.parametrize("option", ["on_failure", "on_settled"])
def test_the_key_functions_of_a_follow_up_task_have_the_tenant(orbit, settings, option):
    settings.TASKS = settings_of(**OPTIONS | {"MIDDLEWARE": [log_attempt, restore_tenant]})
    follower = task(resource_key=lambda outcome=None: f"of-{current_tenant()}")(follow)
    if option == "on_failure":
        first = task(on_failure=follower)(decline)
    else:
        first = task(on_settled=follower, reconcile=find_charge)(lose_answer)
    with use_tenant("acme"):
        first.enqueue()

    orbit.run_pending()

    (found,) = orbit.list_tasks(handler=follower.module_path)
    assert orbit.get_task(found.task_id).resource_key == "tenant:acme/of-acme"


async def see_in_threads(context):
    see()
    await asyncio.gather(context.step("first", see), context.step("second", see))


def test_an_async_task_and_the_threads_of_its_steps_have_the_tenant(orbit):
    with use_tenant("acme"):
        task(takes_context=True, steps=True)(see_in_threads).enqueue()

    orbit.run_pending()

    assert SEEN == ["acme"] * 3


def test_a_thread_pool_has_the_tenant_of_the_task_that_uses_it(orbit, monkeypatch):
    with ThreadPoolExecutor(1) as pool:
        monkeypatch.setattr(use_pool, "pool", pool, raising=False)
        for tenant in ("acme", "globex", None):
            with use_tenant(tenant):
                task(use_pool).enqueue()
            orbit.run_pending()

    assert SEEN == ["acme", "globex", None]


def use_pool():
    use_pool.pool.submit(see).result()
