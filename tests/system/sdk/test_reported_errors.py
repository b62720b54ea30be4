"""The SDK shows what a handler reported in an open step, from a real node and from the in-memory Orbit."""

from typing import Any

from orbit_sdk import Context, Fail, TaskError, TaskState, Unknown
from tests.support.sdk.workflows import Place, place

__all__ = ["place"]

DECLINED = TaskError("DECLINED", "card declined", {"amount": 7})


def charge() -> None:
    raise Fail(DECLINED.code, DECLINED.message, details=DECLINED.details)


def test_a_failure_reported_while_a_step_is_open_is_the_cause(place: Place) -> None:
    def order(ctx: Context, payload: Any) -> None:
        try:
            ctx.using(once=True).step("charge", charge)
        except Unknown:
            charge()

    task = place.until(place.submit(order), TaskState.UNKNOWN)
    assert (task.error.code, task.error.details["step"], task.error.cause) == ("STEP_UNKNOWN", "charge", DECLINED)
    (attempt,) = place.orbit.task_attempts(task.task_id)
    assert (attempt.attempt, attempt.state, attempt.error) == (1, "FAILED", DECLINED)


def test_a_failure_raised_inside_a_step_keeps_its_details(place: Place) -> None:
    def order(ctx: Context, payload: Any) -> None:
        ctx.using(once=True).step("charge", charge)

    error = place.until(place.submit(order), TaskState.UNKNOWN).error
    assert "DECLINED: card declined" in error.message
    assert (error.details["step"], error.details["details"]) == ("charge", DECLINED.details)
