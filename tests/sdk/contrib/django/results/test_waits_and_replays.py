"""What a page needs of a result: what its workflow waits for, and a Retry button."""

import sys
from datetime import UTC, datetime, timedelta

import pytest
from asgiref.sync import async_to_sync
from django.db import transaction

from orbit_sdk import App, Config, Fail, FailedPrecondition, WaitingFor
from orbit_sdk.contrib.django import OrbitBackend, task
from tests.support.sdk.backend import orbit as orbit
from tests.support.sdk.backend import settings_of
from tests.support.sdk.tenants import OPTIONS, current_tenant, use_tenant

pytestmark = [pytest.mark.database, pytest.mark.django_db]
IMMEDIATE = {"default": {"BACKEND": "django.tasks.backends.immediate.ImmediateBackend"}}
CALLS: list[object] = []
FAILURES: list[Exception] = []  # Each run of `deliver` raises the next one, while there are any.


def deliver():
    if FAILURES:
        raise FAILURES.pop()
    return current_tenant() or "delivered"


def order(context):
    context.step("charge", CALLS.append, "charge")
    return context.step("deliver", deliver)


def part():
    return 1


def review(context):
    context.wait_for_any(["approved", "rejected"], timeout=3600)
    context.gather([context.child(part)])
    context.sleep("cool off", 60)


def approve(context):
    context.wait_for("approved")


def workflow(function):
    return task(function, steps=True, takes_context=True)


@pytest.fixture(autouse=True)
def clean():
    CALLS.clear()
    FAILURES[:] = [Fail("BROKEN")]
    yield
    OrbitBackend.known_tasks.clear()


def is_in(moment, seconds):
    return abs(moment - datetime.now(UTC) - timedelta(seconds=seconds)) < timedelta(seconds=30)


@pytest.mark.smoke
def test_a_result_says_what_its_workflow_waits_for(orbit, monkeypatch):
    monkeypatch.setattr(sys.modules[__name__], "part", task(part))
    with transaction.atomic():
        result = workflow(review).enqueue()
        assert result.waiting_for is None

    orbit.run_pending()
    wait = result.waiting_for
    assert (wait.signals, wait.children, is_in(wait.until, 3600)) == (("approved", "rejected"), False, True)
    result.signal("approved")
    orbit.run_pending(limit=1)
    assert async_to_sync(result.awaiting_for)() == WaitingFor(children=True)
    orbit.run_pending()
    wait = result.waiting_for
    assert (wait.signals, wait.children, is_in(wait.until, 60)) == ((), False, True)
    orbit.advance(60)
    assert result.waiting_for is None


def test_a_retry_is_no_wait(orbit):
    FAILURES[:] = [ConnectionError()]
    result = task(order, steps=True, takes_context=True, step_retry=3).enqueue()
    orbit.run_pending()

    assert (orbit.get_task(result.id).state, result.waiting_for) == ("SCHEDULED", None)


@pytest.mark.smoke
@pytest.mark.parametrize(("steps", "charges"), [(True, 1), (False, 2)])
def test_a_double_click_on_retry_starts_one_replay(orbit, steps, charges):
    result = workflow(order).enqueue()
    orbit.run_pending()

    replay, again = result.replay(steps=steps), async_to_sync(result.areplay)(steps=steps)
    orbit.run_pending()

    assert replay.id == again.id == result.replay().id != result.id
    assert (result.task.get_result(replay.id).return_value, len(CALLS)) == ("delivered", charges)


def test_the_original_replays_its_failed_replay(orbit):
    FAILURES.append(Fail("BROKEN AGAIN"))
    result = workflow(order).enqueue()
    for _ in range(2):
        orbit.run_pending()
        replay = result.replay()
    orbit.run_pending()

    assert (replay.wait(0).return_value, CALLS) == ("delivered", ["charge"])


def test_only_an_unsuccessful_task_can_be_replayed(orbit):
    with transaction.atomic():
        result = workflow(approve).enqueue()
        with pytest.raises(FailedPrecondition, match="has not reached Orbit"):
            result.replay()
    orbit.run_pending()
    with pytest.raises(FailedPrecondition, match="it is SCHEDULED"):
        result.replay()

    result.cancel()
    orbit.run_pending()
    replay = result.replay()
    orbit.run_pending()

    assert replay.waiting_for == WaitingFor(("approved",))


def test_a_replay_belongs_to_the_same_tenant(orbit, settings):
    settings.TASKS = settings_of(**OPTIONS)
    with use_tenant("acme"):
        result = workflow(order).enqueue()
    orbit.run_pending()

    with use_tenant("acme"):
        replay = result.replay()
    orbit.run_pending()

    with use_tenant("acme"):
        assert replay.wait(0).return_value == "acme"


@pytest.mark.parametrize("outbox", [False, True])
def test_the_handle_of_an_app_task(orbit, outbox):
    app = App(Config(outbox=outbox))

    @app.task(steps=True)
    def ship(ctx) -> timedelta:
        ctx.wait_for("approved")
        ctx.step("deliver", deliver)
        return timedelta(days=2)

    def run():
        orbit.run_pending()
        orbit.run_pending(app)

    handle = ship.delay()
    run()
    assert handle.waiting_for == WaitingFor(("approved",))
    handle.signal("approved")
    run()

    replay = handle.replay()
    run()

    assert (replay.get(0), replay.id != handle.id) == (timedelta(days=2), True)


def test_the_immediate_backend(settings):
    settings.TASKS = IMMEDIATE
    failed = workflow(order).enqueue()

    replay = failed.replay()

    assert (failed.status, replay.return_value, CALLS) == ("FAILED", "delivered", ["charge"])
    assert failed.replay() is replay
    assert workflow(approve).enqueue().waiting_for == WaitingFor(("approved",))
    FAILURES.append(Fail("BROKEN"))
    assert task(deliver).enqueue().replay().return_value == "delivered"
