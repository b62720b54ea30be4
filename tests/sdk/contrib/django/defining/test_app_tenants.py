"""App tasks in a project with CURRENT_TENANT."""

import sys
from contextlib import contextmanager
from unittest.mock import patch

import pytest
from django.db import connection, transaction

from orbit_sdk import App, Config, ConfigError, Debounce, Done, NotFound, Unknown, group
from orbit_sdk.app.schedules import app_schedules, declared_tasks
from orbit_sdk.contrib.django import OrbitBackend, task
from tests.support.sdk.backend import orbit as orbit
from tests.support.sdk.backend import settings_of
from tests.support.sdk.tenants import OPTIONS, current_tenant, use_tenant

pytestmark = pytest.mark.django_db
TENANTS = ["acme", "globex"]


def whose(order_id):
    return current_tenant()


async def whose_async(order_id):
    return current_tenant()


def parent(context):
    return context.gather([context.child(project_app.tasks["child@v1"], args=[7])])  # noqa: F821 (set by `app`)


@contextmanager
def looking_up_tenant(context):
    with connection.cursor() as cursor, use_tenant(context.tenant):
        cursor.execute("SELECT 1")
        yield


@pytest.fixture(params=[True, False], ids=["outbox", "direct"])
def app(request, orbit, settings, monkeypatch):
    settings.TASKS = settings_of(**OPTIONS)
    app = App(Config(outbox=request.param))
    monkeypatch.setattr(sys.modules[__name__], "project_app", app, raising=False)
    with patch.dict(OrbitBackend.known_tasks, clear=True):
        task(whose)  # A worker looks for Apps in the modules of its tasks.
        yield app


def for_each_tenant(call):
    handles = []
    for tenant in TENANTS:
        with use_tenant(tenant):
            handles.append(call())
    return handles


@pytest.mark.parametrize("options", [{"key": "once"}, {"unique": True}, {"debounce": Debounce("all", 5)}], ids=str)
@pytest.mark.parametrize("many", [False, True])
def test_equal_calls_of_two_tenants_each_run_for_their_tenant(app, orbit, options, many):
    defined = app.task(name="job", **options)(whose)

    handles = for_each_tenant(lambda: defined.enqueue_many([([7], {})])[0] if many else defined.delay(7))
    orbit.advance(10)
    orbit.run_pending()

    assert [handle.get(0) for handle in handles] == TENANTS


def test_a_follow_up_task_and_its_key_function_have_the_tenant_of_the_failed_task(app, orbit):
    follower = app.task(name="failed", resource_key=lambda order_id: f"of-{current_tenant()}")(whose)
    failing = app.task(name="job", on_failure=follower)(lambda order_id: 1 / 0)

    for_each_tenant(lambda: failing.delay(7))
    orbit.run_pending()

    followers = [orbit.get_task(one.task_id) for one in orbit.list_tasks(handler="failed")]
    assert sorted((one.result, one.resource_key) for one in followers) == [(t, f"tenant:{t}/of-{t}") for t in TENANTS]


def test_a_flow_and_its_parts_belong_to_the_tenant(app, orbit):
    part = app.task(name="job", resource_key="printer", tags="mail")(whose)

    handles = for_each_tenant(lambda: group(part.s(7)).apply_async(key="once"))
    orbit.run_pending()

    assert [handle.get(0) for handle in handles] == [["acme"], ["globex"]]
    assert [one.resource_key for one in orbit.list_tasks(tag="tenant:acme/mail")] == ["tenant:acme/printer"]


def test_the_child_of_a_django_task_has_its_tenant(app, orbit):
    app.task(name="child", sequence_key="all")(whose)
    with use_tenant("acme"):
        result = task(takes_context=True, steps=True)(parent).enqueue()
    orbit.run_pending()

    assert result.wait(0).return_value == ["acme"]
    assert [one.sequence_key for one in orbit.list_tasks(handler="child")] == ["tenant:acme/all"]


def test_an_async_task_gets_its_tenant_from_a_middleware_that_makes_queries(app, orbit, settings):
    settings.TASKS = settings_of(**OPTIONS | {"MIDDLEWARE": [f"{__name__}.looking_up_tenant"]})
    defined = app.task(whose_async)

    handles = for_each_tenant(lambda: defined.delay(7))
    orbit.run_pending()

    assert [handle.get(0) for handle in handles] == TENANTS


@pytest.mark.django_db(transaction=True)
def test_callbacks_and_reconcile_functions_have_the_tenant(app, orbit):
    seen = []

    def lose_answer():
        raise Unknown

    atomic = app.task(name="atomic", atomic=True)(lambda: transaction.on_commit(lambda: seen.append(current_tenant())))
    reconciled = app.task(reconcile=lambda: Done(current_tenant()))(lose_answer)
    with use_tenant("acme"):
        atomic.delay()
        handle = reconciled.delay()
    orbit.run_pending()

    assert (seen, handle.get(0)) == (["acme"], "acme")


def test_a_tenant_cannot_find_or_name_another(app):
    defined = app.task(name="job")(whose)
    of_acme, of_globex = for_each_tenant(lambda: defined.delay(7))

    with use_tenant("acme"):
        assert app.get_result(of_acme.id).id == of_acme.id
        with pytest.raises(NotFound):
            app.get_result(of_globex.id)
    with pytest.raises(ConfigError, match="tags cannot name the tenant"):
        defined.apply_async([7], tags="tenant:acme")


def test_a_schedule_that_a_tenant_sets_is_its_own_and_a_declared_one_is_nobodys(app, orbit):
    defined = app.task(name="job", resource_key="printer")(whose)
    app.task(name="nightly", schedule="0 3 * * *")(lambda: None)

    for_each_tenant(lambda: defined.set_schedule("daily", "0 9 * * *", args=[7]))
    orbit.run_pending()
    orbit.advance(86_400)
    orbit.run_pending()

    assert sorted(orbit.get_task(run.task_id).result for run in orbit.list_tasks(handler="job")) == TENANTS
    with use_tenant("acme"):
        assert [plan.task.tags for plan in app_schedules(app)] == [()]
    refreshed = declared_tasks(app)[0].run_of({"payload": defined.payload([7]), "tags": ["tenant:acme"]})
    assert refreshed.resource_key == "tenant:acme/printer"
