"""A rollback cannot undo a recorded step, so no step or wait begins inside a transaction of the task."""

from contextlib import contextmanager

import pytest
from django.contrib.auth.models import Group
from django.db import transaction

from orbit_sdk import App, Config
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.testing import orbit_in_memory, run_handler
from tests.support.sdk.backend import settings_of

pytestmark = pytest.mark.django_db
IMMEDIATE = "django.tasks.backends.immediate.ImmediateBackend"
REFUSAL = "cannot be used inside transaction.atomic()"


@pytest.fixture(autouse=True)
def orbit(settings, monkeypatch):
    monkeypatch.setattr(OrbitBackend, "known_tasks", {})
    settings.TASKS = settings_of()
    with orbit_in_memory() as orbit:
        yield orbit


def write(name):
    return Group.objects.create(name=f"step {name}").name


def written():
    return Group.objects.filter(name__startswith="step ").count()


def workflow(ctx):
    ctx.step("one", write, "one")
    ctx.step("two", write, "two")
    ctx.sleep("pause", 60)


async def async_workflow(ctx):
    await ctx.step("one", write, "one")


def in_transaction(context):
    with transaction.atomic():
        workflow(context)


def django_workflow(context):
    workflow(context)


async def async_django_workflow(context):
    await async_workflow(context)


@contextmanager
def transactional():
    with transaction.atomic():
        yield


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("function", "middleware"),
    [(in_transaction, []), (django_workflow, [transactional]), (async_django_workflow, [transactional])],
)
def test_a_django_task_fails_before_its_first_step(orbit, settings, function, middleware):
    settings.TASKS = settings_of(MIDDLEWARE=middleware)
    result = task(steps=True, takes_context=True, retry=1)(function).enqueue()

    orbit.run_pending()

    failed = orbit.get_task(result.id)
    assert (failed.state, written()) == ("FAILED", 0)
    assert f"'one' {REFUSAL}" in failed.error.message


@pytest.mark.parametrize(("function", "middleware"), [(transaction.atomic(workflow), []), (workflow, [transactional])])
def test_an_app_task_fails_before_its_first_step(function, middleware):
    handler = App(Config(middleware=middleware)).task(steps=True)(function).handler()

    run = run_handler(handler, {"args": [], "kwargs": {}})

    assert (run.outcome, written()) == ("FAILED", 0)
    assert REFUSAL in run.error.message


@pytest.mark.parametrize(
    "operation",
    [
        lambda ctx: ctx.step("one", write, "one"),
        lambda ctx: ctx.using(once=True).step("one", write, "one"),
        lambda ctx: ctx.sleep("pause", 60),
        lambda ctx: ctx.wait_for("paid"),
        lambda ctx: ctx.wait_for_any(["paid", "declined"], timeout=60),
        lambda ctx: ctx.gather([ctx.child("other")]),
    ],
)
@pytest.mark.parametrize("is_nested", [False, True])
def test_a_handler_begins_nothing_in_its_transaction(operation, is_nested):
    def handler(ctx, payload):
        guarded = transaction.atomic(operation)
        return ctx.step("outer", guarded, ctx) if is_nested else guarded(ctx)

    run = run_handler(handler, None)

    assert (run.outcome, run.steps) == ("FAILED", {})
    assert REFUSAL in run.error.message


@pytest.mark.django_db(transaction=True)
@pytest.mark.each_engine
def test_a_transaction_without_an_atomic_block_counts_too():
    def handler(ctx, payload):
        transaction.set_autocommit(False)
        ctx.step("one", write, "one")

    run = run_handler(handler, None)

    assert (run.outcome, run.steps) == ("FAILED", {})


def test_what_an_earlier_attempt_has_recorded_is_replayed_inside_a_transaction(orbit, settings):
    result = task(steps=True, takes_context=True)(django_workflow).enqueue()
    orbit.run_pending()
    settings.TASKS = settings_of(MIDDLEWARE=[transactional])
    orbit.advance(60)

    orbit.run_pending()

    assert (orbit.get_task(result.id).state, written()) == ("SUCCEEDED", 2)


def test_the_transaction_of_the_immediate_backends_caller_does_not_count(settings):
    settings.TASKS = settings_of(IMMEDIATE)

    with transaction.atomic():
        result = task(steps=True, takes_context=True)(django_workflow).enqueue()

    assert (result.status, written()) == ("SUCCESSFUL", 2)
