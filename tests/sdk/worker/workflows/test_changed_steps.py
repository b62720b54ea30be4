"""A task that resumes under other code gets its own results or fails with STEP_CHANGED."""

import time
import uuid
from collections.abc import Callable
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

import pytest

from orbit_sdk import App, Context, RetryPolicy, SubmitTask, Worker
from orbit_sdk.testing import InMemoryOrbit, run_handler
from orbit_sdk.worker.workflows.journal import Journal

Code = Callable[[Context], Any]
CHANGED = "STEP_CHANGED"


def resumed(before: Code, after: Code) -> Any:
    """The result or error code of a task that runs `before`, waits for a deploy, and resumes with `after`."""
    orbit = InMemoryOrbit(queues=["work"])
    worker = Worker.from_credentials(orbit.credentials, queues=["work"])
    deployed = [before]

    @worker.handler("parent", steps=True)
    def parent(ctx: Context, payload: Any) -> Any:
        result = deployed[-1](ctx)
        ctx.wait_for("deployed")
        return result

    for name in ("echo", "other"):
        worker.handler(name)(lambda ctx, payload: payload)
    worker.handler("attempt")(lambda ctx, payload: ctx.attempt_id)
    task_id = orbit.submit_task("parent", SubmitTask("work", "parent", None, retry=RetryPolicy.safe())).task_id
    orbit.run_pending(worker)
    assert orbit.get_task(task_id).state == "SCHEDULED"
    deployed.append(after)
    orbit.signal_task("signal", task_id, "deployed")
    orbit.advance(120)
    orbit.run_pending(worker)
    task = orbit.get_task(task_id)
    return task.result if task.error is None else task.error.code


def echo(ctx: Context, *payloads: Any, **options: Any) -> Any:
    return ctx.gather([ctx.child("echo", payload) for payload in payloads], **options)


GATHERS: dict[str, tuple[Code, Code, Any]] = {
    "added": (lambda c: echo(c, 1), lambda c: [echo(c, 2), echo(c, 1)], CHANGED),
    "added with a name": (lambda c: echo(c, 1), lambda c: [echo(c, 2, name="new"), echo(c, 1)], [[2], [1]]),
    "removed": (lambda c: [echo(c, 1), echo(c, 2)], lambda c: echo(c, 2), CHANGED),
    "swapped": (lambda c: [echo(c, 1), echo(c, 2)], lambda c: [echo(c, 2), echo(c, 1)], CHANGED),
    "other arguments": (lambda c: echo(c, 1, name="a"), lambda c: echo(c, 2, name="a"), CHANGED),
    "other handler": (lambda c: echo(c, 1), lambda c: c.gather([c.child("other", 1)]), CHANGED),
    "other order": (lambda c: echo(c, 1, 2, 3, 1), lambda c: echo(c, 3, 1, 1, 2), [3, 1, 1, 2]),
    "other priority": (lambda c: echo(c, 1), lambda c: c.gather([c.child("echo", 1, priority=3)]), [1]),
    "other key order": (lambda c: echo(c, {"a": 1, "b": 2}), lambda c: echo(c, {"b": 2, "a": 1}), [{"a": 1, "b": 2}]),
    "other UUID": (lambda c: echo(c, "1" * 32), lambda c: echo(c, "2" * 32), CHANGED),
    "no children": (lambda c: echo(c, 1), lambda c: echo(c), CHANGED),
    "other date": (
        lambda c: echo(c, "2020-01-01T00:00:00Z", name="a"),
        lambda c: echo(c, "2020-01-02T00:00:00Z", name="a"),
        CHANGED,
    ),
}


@pytest.mark.parametrize("change", GATHERS)
def test_a_changed_gather_gets_its_own_results_or_fails(change: str) -> None:
    before, after, expected = GATHERS[change]
    assert resumed(before, after) == expected


def with_generated_values(ctx: Context) -> Any:
    payload = {"n": 7, "at": [time.time(), time.time_ns(), datetime.now(UTC).isoformat()], "id": str(uuid.uuid4())}
    return echo(ctx, payload, strict=False)[0]["n"]


def test_without_strict_payloads_may_contain_the_current_time_and_new_uuids() -> None:
    assert resumed(with_generated_values, with_generated_values) == 7


A, B, C = (digit * 32 for digit in "abc")


@pytest.mark.parametrize("has_fingerprint", [True, False])
@pytest.mark.parametrize(
    ("rows", "options", "expected"),
    [
        ([A, B], {}, [A, B]),
        ([B, A], {}, [B, A]),
        ([C, A], {}, CHANGED),
        ([C, A], {"strict": False}, [B, A]),
        ([1, 2], {"strict": False}, [A, B]),
        ([A, B, C], {"strict": False}, CHANGED),
    ],
)
def test_a_row_that_arrives_during_a_gather_gets_no_result_of_a_row_that_remains(
    rows, options, expected, has_fingerprint, monkeypatch
) -> None:
    def for_rows(*rows: Any) -> Code:
        return lambda ctx: echo(ctx, *rows, **options)

    if not has_fingerprint:
        omit_fingerprints(monkeypatch)
    assert resumed(for_rows(A, B), for_rows(*rows)) == expected


def test_a_gather_that_is_not_strict_takes_no_result_of_another_handler() -> None:
    assert resumed(lambda c: echo(c, 1), lambda c: c.gather([c.child("other", 1)], strict=False)) == CHANGED


def test_a_named_gather_that_is_added_does_not_repeat_the_children_after_it() -> None:
    def after(ctx: Context) -> Any:
        echo(ctx, 2, name="new")
        return ctx.gather([ctx.child("attempt")]) == results

    results: list[str] = []
    assert resumed(lambda ctx: results.extend(ctx.gather([ctx.child("attempt")])), after) is True


KINDS: dict[str, Code] = {
    "step": lambda ctx: ctx.step("a", lambda: {"until": "2020-01-01T00:00:00.000001Z"}),
    "sleep": lambda ctx: ctx.sleep("a", 60),
    "wait": lambda ctx: ctx.wait_for("a", timeout=60, default=None),
    "gather": lambda ctx: echo(ctx, 1, name="a"),
}


@pytest.mark.parametrize("before", KINDS)
@pytest.mark.parametrize("after", KINDS)
def test_a_name_cannot_change_its_kind(before: str, after: str) -> None:
    assert (resumed(KINDS[before], KINDS[after]) == CHANGED) is (before != after)


def test_a_skipped_step_does_not_shift_the_children_after_it() -> None:
    def code(ctx: Context) -> Any:
        inner = ctx.step("publish", lambda: ctx.publish("echo", 1).task_id)
        return [ctx.publish("echo", 1).task_id != inner, ctx.step("gather", echo, ctx, 1), echo(ctx, 2)]

    assert resumed(code, code) == [True, [1], [2]]


@pytest.mark.parametrize(
    ("after", "expected"),
    [(lambda ctx: echo(ctx, {"n": 1}), [{"n": 1}]), (lambda ctx: echo(ctx, {"n": 2}), CHANGED)],
)
def test_a_gather_recorded_without_a_fingerprint_is_compared_with_its_children(
    after: Code, expected: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    omit_fingerprints(monkeypatch)
    assert resumed(lambda ctx: echo(ctx, {"n": 1}), after) == expected


def omit_fingerprints(monkeypatch: pytest.MonkeyPatch) -> None:
    record = Journal.record

    def record_as_5c42f5a(journal: Journal, name: str, result: Any) -> Any:
        return record(journal, name, {**result, "parent": result["parent"][:32]} if name == "gather 1" else result)

    monkeypatch.setattr(Journal, "record", record_as_5c42f5a)


def test_a_step_returns_the_same_value_when_it_runs_and_when_it_is_skipped() -> None:
    seen: list[str] = []

    def code(ctx: Context) -> None:
        seen.append(repr(ctx.step("price", Decimal, "19.99")))

    resumed(code, code)
    assert seen == ["Decimal('19.99')"] * 2


def test_a_submit_task_in_a_gather_becomes_a_child() -> None:
    run = run_handler(lambda ctx, payload: ctx.gather([SubmitTask("work", "echo", 1)]), None, task_id="2" * 32)
    assert [task.parent_task_id for _, task in run.published] == ["2" * 32]


add = App().task(name="add")(lambda one=0, two=0: one + two)


def test_an_app_task_takes_its_arguments_in_place_of_the_payload() -> None:
    run = run_handler(lambda ctx, payload: ctx.gather([ctx.child(add, (1, 2))]), None)
    assert [child.payload for _key, child in run.published] == [{"args": [1, 2], "kwargs": {}}]


@pytest.mark.parametrize(
    "code",
    [
        lambda ctx: ctx.child(add, (1,), args=(2,)),
        lambda ctx: ctx.child(add, {"one": 1}),
        lambda ctx: ctx.child("echo", args=(1,)),
        lambda ctx: ctx.child("echo", key="k"),
        lambda ctx: ctx.publish("echo", delay=5),
        lambda ctx: ctx.gather([add.s(1)]),
    ],
)
def test_an_argument_that_would_have_no_effect_is_refused(code: Code) -> None:
    run = run_handler(lambda ctx, payload: code(ctx), None)
    assert run.error is not None and (run.error.code, run.published) == ("TypeError", ())


def test_another_child_published_at_the_same_position_fails_the_task() -> None:
    assert resumed(lambda ctx: ctx.publish("echo", 1).task_id, lambda ctx: ctx.publish("echo", 2).task_id) == CHANGED
