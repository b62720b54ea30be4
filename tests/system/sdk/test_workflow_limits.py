"""Each limit of a workflow, just within and just beyond. A server and the in-memory Orbit must agree."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

from orbit_sdk import ApiError, Context, Done, Task, TaskState, Unknown
from orbit_sdk.contract import limits
from orbit_sdk.testing import InMemoryOrbit
from tests.support.sdk.workflows import Place
from tests.support.sdk.workflows import place as place
from tests.support.waiting import eventually


def text_of(size: int) -> str:
    return "x" * (size - 2)  # As JSON, it has quotes too.


def settled(place: Place, task_id: str) -> Task:
    """Returns the task once it has succeeded or has an error."""
    if isinstance(place.orbit, InMemoryOrbit):
        place.orbit.run_pending(place.worker)
        return place.orbit.get_task(task_id)
    if not place.is_working:
        place.is_working = True
        place.worker.start()
    eventually(lambda: (task := place.orbit.get_task(task_id)).error or task.state is TaskState.SUCCEEDED, timeout=120)
    return place.orbit.get_task(task_id)


def error_of(place: Place, handler: Callable[..., Any], payload: object) -> str | None:
    error = settled(place, place.submit(handler, payload)).error
    return error and error.code


def refusal_of(request: Callable[..., object], *args: Any, **kwargs: Any) -> str | None:
    try:
        request(*args, **kwargs)
    except ApiError as error:
        return error.code
    return None


def many_steps(place: Place, count: int, size: int) -> str | None:
    """Returns the error, and checks that no function has run without being recorded."""
    calls = []

    def paid(number: int) -> str:
        calls.append(number)
        return text_of(size)

    async def agent(ctx: Context, payload: Any) -> None:
        at_once = 500 if size < limits.KIB else 1
        for first in range(0, count, at_once):
            numbers = range(first, min(count, first + at_once))
            await asyncio.gather(*(ctx.step(f"turn {number}", paid, number) for number in numbers))

    agent.__name__ = f"agent_{count}"
    if place.is_working:
        place = Place(place.orbit)
    try:
        task = settled(place, place.submit(agent))
        assert len(place.orbit.task_steps(task.task_id)) == len(calls) == len(set(calls))
    finally:
        place.worker.close()
    return task.error and task.error.code


def step_value(ctx: Context, size: int) -> None:
    ctx.step("value", text_of, size)


def step_name(ctx: Context, length: int) -> None:
    ctx.step("n" * length, str)


def task_result(ctx: Context, size: int) -> str:
    return text_of(size)


def check(text: str) -> Done:
    return Done(None)


def reconcile_arguments(ctx: Context, size: int) -> None:
    ctx.using(once=True, reconcile=check, reconcile_after=1).step("send", len, text_of(size))


def awaited_at_once(ctx: Context, count: int) -> None:
    ctx.wait_for_any([str(number) for number in range(count)], timeout=0, default=None)


def leaves_step_open(ctx: Context, payload: Any) -> None:
    def unsure() -> None:
        raise Unknown("no answer")

    ctx.using(once=True).step("charge", unsure)


def signals(place: Place, count: int, size: int, *, name_length: int = 4) -> str | None:
    """Returns the refusal of the last signal, which is sent before the task waits for it."""
    task_id = place.submit(step_name, delay_ms=3_600_000)
    *earlier, last = (f"{number:0{name_length}}" for number in range(count))
    for name in earlier:
        place.signal(task_id, name, text_of(size))
    return refusal_of(place.signal, task_id, last, text_of(size))


def decided_result(place: Place, size: int) -> str | None:
    task = settled(place, place.submit(leaves_step_open))
    decide = place.orbit.reconcile_task
    return refusal_of(decide, task.task_id, task.revision, "CONTINUE", "checked", step="charge", result=text_of(size))


@dataclass
class Limit:
    maximum: int
    error_beyond: str
    error_at: Callable[[Place, int], str | None]
    step: int = 1


def in_handler(handler: Callable[..., Any]) -> Callable[[Place, int], str | None]:
    return lambda place, amount: error_of(place, handler, amount)


LARGEST = limits.STEP_VALUE_BYTES_MAX
SIGNAL_ENTRY = limits.step_entry_bytes("signal:0000", 0)
LIMITS = {
    "steps": Limit(limits.STEPS_MAX, "STEP_LIMIT", lambda place, count: many_steps(place, count, 2)),
    "bytes of steps": Limit(
        limits.STEP_RESULTS_BYTES_MAX // LARGEST, "STEP_LIMIT", lambda place, count: many_steps(place, count, LARGEST)
    ),
    "step value": Limit(LARGEST, "STEP_LIMIT", in_handler(step_value)),
    "step name": Limit(limits.NAME_LENGTH_MAX, "ConfigError", in_handler(step_name)),
    "result": Limit(limits.RESULT_BYTES_MAX, "RESULT_TOO_LARGE", in_handler(task_result)),
    # The recorded call also names the function.
    "reconcile": Limit(limits.RECONCILE_CALL_BYTES_MAX - 200, "ConfigError", in_handler(reconcile_arguments), 200),
    "awaited at once": Limit(limits.WAIT_SIGNALS_MAX, "ConfigError", in_handler(awaited_at_once)),
    "payload": Limit(
        limits.PAYLOAD_BYTES_MAX,
        "PAYLOAD_TOO_LARGE",
        lambda place, size: refusal_of(place.submit, step_name, text_of(size)),
    ),
    "signals": Limit(limits.SIGNALS_MAX, "FAILED_PRECONDITION", lambda place, count: signals(place, count, 2)),
    "bytes of signals": Limit(
        limits.SIGNALS_BYTES_MAX // 8 - SIGNAL_ENTRY, "FAILED_PRECONDITION", lambda place, size: signals(place, 8, size)
    ),
    "signal payload": Limit(
        limits.SIGNAL_PAYLOAD_BYTES_MAX, "PAYLOAD_TOO_LARGE", lambda place, n: signals(place, 1, n)
    ),
    "signal name": Limit(
        limits.SIGNAL_NAME_LENGTH_MAX, "INVALID_ARGUMENT", lambda place, n: signals(place, 1, 2, name_length=n)
    ),
    "decided result": Limit(limits.RESULT_BYTES_MAX, "PAYLOAD_TOO_LARGE", decided_result),
}
SLOW = {"steps", "bytes of steps", "signals"}


@pytest.mark.parametrize("name", [pytest.param(name, marks=[pytest.mark.slow] * (name in SLOW)) for name in LIMITS])
def test_a_limit_applies_at_the_same_point(place: Place, name: str) -> None:
    limit = LIMITS[name]

    assert limit.error_at(place, limit.maximum) is None
    assert limit.error_at(place, limit.maximum + limit.step) == limit.error_beyond


@pytest.mark.smoke
def test_an_agent_outgrows_a_frame_and_pays_for_each_turn_once(place: Place) -> None:
    calls = []

    def model(turn: int) -> list[str]:
        calls.append(turn)
        return [str(turn % 10) * 100_000]

    def agent(ctx: Context, payload: Any) -> list[int]:
        answers = []
        for turn in range(24):
            answers.append(ctx.step(f"turn {turn}", model, turn))
            answers[-1].append("changed by the handler")
            if turn % 8 == 7:
                ctx.wait_for(f"approved {turn}")
        return [len(answer) * int(answer[0][-1]) for answer in answers]

    task_id = place.submit(agent)
    for turn in (7, 15, 23):
        place.until(task_id, TaskState.SCHEDULED)
        place.signal(task_id, f"approved {turn}")

    assert place.until(task_id, TaskState.SUCCEEDED).result == [2 * (turn % 10) for turn in range(24)]
    assert calls == list(range(24))
    assert len(place.steps(task_id)) == 27
