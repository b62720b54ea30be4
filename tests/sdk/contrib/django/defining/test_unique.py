"""The `unique` option of Django tasks and App tasks: which calls are the same, and where it applies."""

from datetime import timedelta
from decimal import Decimal

import pytest

from orbit_sdk import App, Config, ConfigError, Debounce, InvalidRequest
from orbit_sdk.app import group
from orbit_sdk.contrib.django import compat, task
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.defining.options import options_of
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.relay import Relay
from tests.support.sdk.backend import orbit as orbit
from tests.support.sdk.backend import settings_of

pytestmark = pytest.mark.django_db
UNSET = object()


def sync(account, full=False, *more, since=UNSET, **filters):
    return account


def sync_with_context(context, account):
    return account


def call(*args, **kwargs):
    return args, kwargs


@pytest.fixture(autouse=True)
def own_tasks(orbit):
    known = OrbitBackend.known_tasks.copy()
    OrbitBackend.known_tasks.clear()
    yield
    OrbitBackend.known_tasks.clear()
    OrbitBackend.known_tasks.update(known)


@pytest.fixture
def app():
    return App(Config(default_queue="default"))


@pytest.fixture(params=["django", "django-direct", "app", "app-outbox"])
def define(request, orbit, settings):
    if request.param == "django-direct":
        settings.TASKS = settings_of(CLIENT=orbit)
    if request.param.startswith("django"):
        return task
    return App(Config(default_queue="default", outbox=request.param == "app-outbox")).task


def count_tasks(orbit, results):
    Relay(orbit).run_once()
    return len({orbit.get_task(result.id).task_id for result in results})


@pytest.mark.smoke
def test_the_way_in_which_arguments_are_passed_does_not_matter(orbit, define):
    unique = define(unique=True)(sync)
    for same in (
        [call(1), call(account=1), call(1, False), call(full=False, account=1)],
        [call({"a": 1, "b": (2, {"c": 3, "d": 4})}), call({"b": [2, {"d": 4, "c": 3}], "a": 1})],
        [call(1, a=1, b=2), call(1, b=2, a=1)],
    ):
        assert count_tasks(orbit, unique.enqueue_many(same)) == 1


def test_different_values_are_different_calls(orbit, define):
    calls = [call(value) for value in (1, "1", 1.0, True, [1, 2], [2, 1])]
    calls += [call(1, 0), call(1, False, 2), call(1, more=[2]), call(1, since=None)]

    assert count_tasks(orbit, define(unique=True)(sync).enqueue_many(calls)) == len(calls)


def test_the_context_is_not_an_argument(orbit, define):
    unique = define(unique=True, takes_context=True)(sync_with_context)

    assert count_tasks(orbit, unique.enqueue_many([call(1), call(account=1), call(2)])) == 2


@pytest.mark.parametrize(("unique", "count"), [("all", 1), (lambda account, full: str(account), 2), (False, 3)])
def test_a_string_or_a_function_gives_the_key(orbit, define, unique, count):
    results = define(unique=unique)(sync).enqueue_many([call(1, True), call(1, False), call(2, True)])

    assert count_tasks(orbit, results) == count


def test_a_call_can_turn_it_off(orbit, app):
    django_task, app_task = task(unique=True)(sync), app.task(unique=True)(sync)

    assert count_tasks(orbit, [django_task.using(unique=one).enqueue(1) for one in (None, None, False)]) == 2
    assert count_tasks(orbit, [app_task.apply_async([2], unique=one) for one in (None, None, False)]) == 2


def test_the_key_is_the_same_in_every_release_and_with_new_optional_parameters(app):
    before, after = app.task(name="old", unique=True)(lambda account: 0), app.task(unique=True)(sync)

    assert before.request([1]).unique_key == after.request([1]).unique_key == "args:3e2eed67343e28b158879da16bcd0ee6"


def test_an_argument_that_cannot_be_sent_is_named(app):
    with pytest.raises(InvalidRequest, match=r"payload.args\[0\]"):
        app.task(unique=True)(sync).delay(Decimal("NaN"))


def test_a_call_cannot_add_debounce(app):
    with pytest.raises(ConfigError, match="unique cannot be combined with debounce"):
        app.task(unique=True)(sync).apply_async([1], debounce=Debounce("k", 5))


def test_a_default_does_not_apply_to_a_debounced_task(settings):
    settings.TASKS = settings_of(DEFAULTS={"unique": True})

    assert options_of(task(sync)).unique is True
    assert options_of(task(debounce=Debounce("k", 5))(sync)).unique is None


def test_a_call_does_not_join_a_task_with_an_unknown_outcome(orbit, app):
    unique = app.task(unique=True)(sync)
    first = unique.delay(1)
    orbit.become_unknown(first.id)

    assert unique.delay(1).id != first.id


def test_an_expired_task_frees_its_key(orbit, app):
    unique = app.task(unique=True, expires_in=600)(sync)
    first = unique.delay(1)
    orbit.advance(601)

    assert unique.delay(1).id != first.id


def test_scheduled_runs_join_each_other_and_a_manual_call(orbit, app):
    tick = app.task(name="tick", unique=True, schedule=timedelta(hours=1))(lambda full=False: 0)
    tick.delay(full=False)

    for _ in range(2):
        orbit.advance(3 * 3600)
        assert orbit.run_pending(app) == 1


def test_a_child_cannot_be_unique_but_a_task_can_enqueue_one(orbit, app):
    unique = app.task(unique="all")(sync)
    holder = unique.apply_async([0], delay=3600)

    @app.task
    def parent(ctx):
        with pytest.raises(InvalidRequest, match="unique_key.* cannot be set for a child task"):
            ctx.publish(unique, [1])
        return unique.delay(1).id

    handle = parent.delay()
    orbit.run_pending(app)

    assert handle.get(0) == holder.id


def test_a_gather_and_a_flow_get_their_own_results(orbit, app):
    unique = app.task(unique="all")(sync)

    @app.task(steps=True)
    def parent(ctx):
        return ctx.gather([ctx.child(unique, [2]), ctx.child(unique, [3])])

    handle, flow = parent.delay(), group(unique.s(4), unique.s(5)).delay()
    orbit.run_pending(app)

    assert (handle.get(0), flow.get(0)) == ([2, 3], [4, 5])


@pytest.mark.parametrize("backend", ["immediate.ImmediateBackend", "dummy.DummyBackend"])
def test_the_test_backends_of_django_ignore_it(settings, monkeypatch, backend):
    settings.TASKS = settings_of(f"{compat.Task.__module__.removesuffix('.base')}.backends.{backend}")
    unique = task(unique=True)(sync)
    monkeypatch.setitem(globals(), "sync", unique)  # Django 6.1 copies a task by importing it.

    assert unique.enqueue(1).id != unique.enqueue(1).id
    assert not OutboxEntry.objects.exists()
