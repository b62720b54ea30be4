"""Timing does not decide which child a call in an asyncio task or a thread means."""

import asyncio
import threading
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from orbit_sdk import Context, Retry, RetryPolicy, SubmitTask, Task, Worker
from orbit_sdk.testing import InMemoryOrbit
from orbit_sdk.worker.handling.context import AttemptState
from orbit_sdk.worker.workflows import branches


def run(parent: Callable[..., Any]) -> tuple[Task, list[Any]]:
    """Run a workflow to its end, and return it with the payloads of the children that ran."""
    orbit = InMemoryOrbit(queues=["work"])
    worker = Worker.from_credentials(orbit.credentials, queues=["work"])
    invoiced: list[Any] = []
    worker.handler("parent", steps=True)(parent)
    worker.handler("invoice")(lambda ctx, payload: invoiced.append(payload) or payload)
    task_id = orbit.submit_task("parent", SubmitTask("work", "parent", None, retry=RetryPolicy.safe())).task_id
    for _ in range(4):
        orbit.run_pending(worker)
        orbit.advance(60)
    return orbit.get_task(task_id), sorted(invoiced)


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(branches, "CATCH_UP_SECONDS", 0.05)


@pytest.mark.smoke
@pytest.mark.parametrize("rows", [["a" * 32, "b" * 32], [1, 2], [1, 1]])
def test_branches_that_gather_after_a_step_get_their_own_children(rows: list[Any]) -> None:
    async def parent(ctx: Context, payload: Any) -> Any:
        async def branch(number: int, seconds: float) -> Any:
            await ctx.step(f"load {number}", asyncio.sleep, seconds)
            return await ctx.gather([ctx.child("invoice", rows[number])])

        return [await asyncio.gather(branch(0, 0.05), branch(1, 0)), await ctx.gather([ctx.child("invoice", rows[0])])]

    task, invoiced = run(parent)

    assert (task.error, task.result) == (None, [[[rows[0]], [rows[1]]], [rows[0]]])
    assert invoiced == [rows[0], *rows]


def test_a_branch_may_reach_its_first_gather_in_a_later_attempt_and_before_the_others() -> None:
    async def parent(ctx: Context, payload: Any) -> Any:
        async def branch(row: str, seconds: float) -> Any:
            await asyncio.sleep(seconds)
            return await ctx.gather([ctx.child("invoice", row)])

        delays = (0, 60) if ctx.attempt == 1 else (0.05, 0)
        return await asyncio.gather(*map(branch, "ab", delays, strict=False))

    task, invoiced = run(parent)

    assert (task.result, invoiced) == ([["a"], ["b"]], ["a", "b"])


def in_threads(ctx: Context, call: Callable[[str], Any]) -> list[Any]:
    """Call `call` for two rows in two threads, whose order changes with each attempt."""
    first_ended = threading.Event()

    def branch(row: str) -> Any:
        if row != "ab"[ctx.attempt % 2]:
            first_ended.wait(10)
        try:
            return call(row)
        finally:
            first_ended.set()

    with ThreadPoolExecutor(2) as pool:
        futures = [pool.submit(branch, row) for row in "ab"]
    return [future.result() for future in futures]


def test_threads_get_their_own_children() -> None:
    task, invoiced = run(lambda ctx, payload: in_threads(ctx, lambda row: ctx.gather([ctx.child("invoice", row)])))

    assert (task.result, invoiced) == ([["a"], ["b"]], ["a", "b"])


def test_a_named_gather_in_a_branch_does_not_shift_the_handlers_own() -> None:
    async def parent(ctx: Context, payload: Any) -> Any:
        async def branch() -> Any:
            await ctx.step("load", asyncio.sleep, 0.05)
            return await ctx.gather([ctx.child("invoice", "a")], name="a")

        other = asyncio.create_task(branch())
        await asyncio.sleep(0.01)
        try:
            return await ctx.gather([ctx.child("invoice", "b")])
        finally:
            await asyncio.gather(other, return_exceptions=True)

    task, invoiced = run(parent)

    assert (task.result, invoiced) == (["b"], ["a", "b"])


def test_a_branch_whose_children_change_fails_and_submits_no_others(impatient: None) -> None:
    async def parent(ctx: Context, payload: Any) -> Any:
        async def branch() -> Any:
            return await ctx.gather([ctx.child("invoice", str(uuid.uuid4()))])

        return await asyncio.gather(branch(), branch())

    task, invoiced = run(parent)

    assert (task.error.code, len(invoiced)) == ("STEP_CHANGED", 2)


def test_a_gather_that_is_not_strict_needs_a_name_in_a_branch() -> None:
    def parent(ctx: Context, payload: Any) -> Any:
        return in_threads(ctx, lambda row: ctx.gather([ctx.child("invoice", row)], strict=False))

    task, invoiced = run(parent)

    assert (task.error.code, invoiced) == ("ConfigError", [])
    assert "name=" in task.error.message


def test_branches_that_publish_after_a_step_submit_each_child_once() -> None:
    async def parent(ctx: Context, payload: Any) -> None:
        async def branch(number: int, row: str, seconds: float) -> None:
            await ctx.step(f"load {number}", asyncio.sleep, seconds)
            await ctx.apublish("invoice", row)

        await asyncio.gather(branch(0, "a", 0.05), branch(1, "b", 0), branch(2, "b", 0))
        await ctx.apublish("invoice", "a")
        await ctx.sleep("pause", 30)
        await asyncio.gather(branch(3, "c", 0), branch(4, "b", 0))

    task, invoiced = run(parent)

    assert (task.error, task.state, "".join(invoiced)) == (None, "SUCCEEDED", "aabbbc")


def test_threads_of_a_task_that_is_retried_publish_each_child_once() -> None:
    def parent(ctx: Context, payload: Any) -> None:
        AttemptState(ctx).forbid_steps()
        in_threads(ctx, lambda row: ctx.publish("invoice", row))
        if ctx.attempt == 1:
            raise Retry()

    task, invoiced = run(parent)

    assert (task.state, invoiced) == ("SUCCEEDED", ["a", "b"])


def test_threads_in_a_recorded_step_do_not_disturb_later_children(impatient: None) -> None:
    def parent(ctx: Context, payload: Any) -> None:
        ctx.step("first", in_threads, ctx, lambda row: ctx.publish("invoice", row).task_id)
        ctx.sleep("pause", 30)
        in_threads(ctx, lambda row: ctx.publish("invoice", row.upper()))
        ctx.publish("invoice", "c")

    task, invoiced = run(parent)

    assert (task.error, "".join(invoiced)) == (None, "ABabc")


def test_a_branch_that_publishes_a_varying_payload_fails_and_submits_no_other(impatient: None) -> None:
    async def parent(ctx: Context, payload: Any) -> None:
        await asyncio.gather(*(ctx.apublish("invoice", str(uuid.uuid4())) for _ in range(2)))
        await ctx.sleep("pause", 30)

    task, invoiced = run(parent)

    assert (task.error.code, len(invoiced)) == ("STEP_CHANGED", 2)
