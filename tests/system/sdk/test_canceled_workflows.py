"""After a cancel, a workflow begins nothing new, except to undo its work."""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest

from orbit_sdk import Cancelled, Context, TaskState
from orbit_sdk.testing import InMemoryOrbit, run_handler
from tests.support.sdk.workflows import Place
from tests.support.sdk.workflows import place as place


class Order:
    """Runs a workflow whose step `reserve` cancels its own task, and notes what else happens."""

    def __init__(self, place: Place) -> None:
        self.place = place
        self.is_real = not isinstance(place.orbit, InMemoryOrbit)
        self.done: list[str] = []
        place.worker.handler("do")(lambda ctx, payload: self.done.append(payload))

    def cancel(self, ctx: Context) -> None:
        task = self.place.orbit.get_task(ctx.task.task_id)
        self.place.orbit.cancel_task(task.task_id, task.revision, children=True)

    def do(self, ctx: Context, name: str, **options: Any) -> Any:
        return ctx.using(**options).step(name, self.done.append, name)

    def run(self, workflow: Callable[..., Any], state: TaskState = TaskState.CANCELED) -> list[str]:
        self.task_id = self.place.submit(workflow)
        if self.is_real:
            self.place.worker.start()
            self.place.is_working = True
            assert self.place.orbit.wait_task(self.task_id, timeout=30).state is state
        self.place.until(self.task_id, state)
        for child in self.place.orbit.list_tasks(parent_task_id=self.task_id):
            self.place.until(child.task_id, TaskState.SUCCEEDED)
        return self.done


@pytest.fixture
def order(place: Place) -> Order:
    return Order(place)


NEW_WORK: dict[str, Callable[[Context], Any]] = {
    "step": lambda ctx: ctx.step("charge", pytest.fail),
    "once": lambda ctx: ctx.using(once=True).step("charge", pytest.fail),
    "sleep": lambda ctx: ctx.sleep("pause", 60),
    "short sleep": lambda ctx: ctx.sleep("pause", 0.01),
    "wait": lambda ctx: ctx.wait_for("paid"),
    "publish": lambda ctx: ctx.publish("do", "ship"),
    "gather": lambda ctx: ctx.gather([ctx.child("do", "ship")]),
    "thread": lambda ctx: ThreadPoolExecutor(1).submit(ctx.step, "charge", pytest.fail).result(),
}


@pytest.mark.smoke
def test_an_order_that_is_canceled_during_its_first_step_is_not_charged(order: Order) -> None:
    def workflow(ctx: Context, payload: Any) -> None:
        ctx.step("reserve", order.cancel, ctx)
        order.do(ctx, "charge", once=True)
        order.do(ctx, "ship")

    assert order.run(workflow) == []


@pytest.mark.parametrize("kind", NEW_WORK)
def test_new_work_raises_cancelled_and_the_task_can_undo(kind: str, order: Order) -> None:
    def workflow(ctx: Context, payload: Any) -> None:
        ctx.step("reserve", order.cancel, ctx)
        try:
            NEW_WORK[kind](ctx)
        except Cancelled:
            order.do(ctx, "release", once=True)
            raise

    assert order.run(workflow) == ["release"]


def test_a_step_that_must_not_run_twice_does_not_begin_if_its_record_brings_the_cancel(order: Order) -> None:
    def workflow(ctx: Context, payload: Any) -> None:
        order.cancel(ctx)
        order.do(ctx, "charge", once=True)

    assert order.run(workflow) == []


def test_a_loop_that_ignores_errors_ships_nothing_more(order: Order) -> None:
    def workflow(ctx: Context, payload: Any) -> None:
        ctx.step("reserve", order.cancel, ctx)
        for number in range(3):
            with suppress(Exception):
                order.do(ctx, f"ship {number}")

    assert order.run(workflow) == []


def test_a_loop_that_tries_a_step_for_ever_ends(order: Order) -> None:
    def workflow(ctx: Context, payload: Any) -> None:
        ctx.step("reserve", order.cancel, ctx)
        while True:
            with suppress(Exception):
                return order.do(ctx, "ship")

    assert order.run(workflow) == []


def test_a_task_that_checks_for_the_cancel_may_undo_and_return(order: Order) -> None:
    def workflow(ctx: Context, payload: Any) -> None:
        ctx.step("reserve", order.cancel, ctx)
        if ctx.cancelled:
            order.do(ctx, "release")

    assert order.run(workflow, TaskState.SUCCEEDED) == ["release"]


def test_a_check_inside_a_step_does_not_allow_the_next_step(order: Order) -> None:
    def reserve(ctx: Context) -> bool:
        order.cancel(ctx)
        ctx.wait_cancelled(10 if order.is_real else 0)
        return ctx.cancelled

    def workflow(ctx: Context, payload: Any) -> None:
        ctx.step("reserve", reserve, ctx)
        order.do(ctx, "charge")

    assert order.run(workflow) == []


def test_a_step_that_must_not_run_twice_is_not_interrupted(order: Order) -> None:
    def charge(ctx: Context) -> None:
        ctx.step("authorize", order.cancel, ctx)
        order.do(ctx, "capture")

    def workflow(ctx: Context, payload: Any) -> None:
        ctx.using(once=True).step("charge", charge, ctx)
        order.do(ctx, "ship")

    assert order.run(workflow) == ["capture"]


def test_children_that_undo_run_although_the_tree_is_canceled(order: Order) -> None:
    def workflow(ctx: Context, payload: Any) -> None:
        ctx.step("reserve", order.cancel, ctx)
        try:
            ctx.raise_if_cancelled()
        except Cancelled:
            ctx.step("tell", lambda: ctx.publish("do", "apologize").task_id)
            ctx.publish("do", "refund")
            ctx.gather([ctx.child("do", "release")])
            raise

    assert sorted(order.run(workflow)) == ["apologize", "refund", "release"]


def test_a_replay_does_not_take_the_children_that_undid_for_its_own(order: Order) -> None:
    def workflow(ctx: Context, payload: Any) -> None:
        ctx.step("reserve", order.cancel, ctx)
        try:
            ctx.gather([ctx.child("do", "ship")])
            ctx.publish("do", "thank")
        except Cancelled:
            ctx.publish("do", "apologize")
            ctx.gather([ctx.child("do", "release")])
            raise

    order.run(workflow)
    order.place.until(order.place.replay(order.task_id), TaskState.SUCCEEDED)

    assert order.done[2] == "ship"


def test_a_resumed_task_gets_past_its_earlier_work_before_it_undoes(order: Order) -> None:
    def workflow(ctx: Context, payload: Any) -> None:
        if ctx.attempt > 1:
            ctx.step("cancel", order.cancel, ctx)
        ctx.publish("do", "confirm")
        ctx.gather([ctx.child("do", "pack")])
        try:
            order.do(ctx, "ship")
        except Cancelled:
            order.do(ctx, "unpack")
            raise

    assert sorted(order.run(workflow)) == ["confirm", "pack", "unpack"]


def test_every_branch_stops_and_new_branches_may_undo(order: Order) -> None:
    async def branch(ctx: Context, name: str) -> None:
        await asyncio.sleep(0.01)
        await order.do(ctx, name)

    async def workflow(ctx: Context, payload: Any) -> None:
        try:
            await ctx.step("reserve", asyncio.to_thread, order.cancel, ctx)
            await asyncio.gather(branch(ctx, "charge"), branch(ctx, "ship"))
        except Cancelled, asyncio.CancelledError:
            await asyncio.gather(branch(ctx, "refund"), branch(ctx, "release"))
            await ctx.apublish("do", "apologize")
            raise

    assert sorted(order.run(workflow)) == ["apologize", "refund", "release"]


@pytest.mark.parametrize(("reason", "outcome"), [("REQUESTED", "CANCELED"), ("ATTEMPT_TIMEOUT", "SUCCEEDED")])
def test_only_a_cancel_refuses_a_child(reason: str, outcome: str) -> None:
    run = run_handler(lambda ctx, payload: ctx.publish("do").task_id, None, cancel_reason=reason)

    assert run.outcome == outcome


def test_a_loop_that_ignores_errors_ships_nothing_without_a_lease() -> None:
    shipped = []

    def workflow(ctx: Context, payload: Any) -> None:
        for parcel in range(3):
            with suppress(Exception):
                ctx.step(f"ship {parcel}", shipped.append, parcel)

    run = run_handler(workflow, None, cancel_reason="LEASE_LOST")

    assert (shipped, run.outcome) == ([], "CANCELED")
