"""Tasks of several steps, run by the same handlers in memory and by a real node: nothing may differ."""

import asyncio
import secrets
from typing import Any

import pytest

from orbit_sdk import Context, Fail, SubmitTask, TaskState
from orbit_sdk.errors import AlreadyExists, FailedPrecondition, IdempotencyConflict
from orbit_sdk.tasks.controls import DirectControl
from orbit_sdk.testing import InMemoryOrbit
from tests.support.sdk.workflows import Place
from tests.support.sdk.workflows import place as place
from tests.support.waiting import eventually


def test_a_replay_keeps_a_caught_exception_and_repeats_an_uncaught_one(place: Place) -> None:
    calls: list[str] = []

    def fail_once(name: str) -> None:
        calls.append(name)
        if calls.count(name) == 1:
            raise Fail("DECLINED")

    def order(ctx: Context, payload: Any) -> None:
        try:
            ctx.using(once=True, refused=(Fail,)).step("card", fail_once, "card")
        except Fail:
            ctx.using(once=True).step("wallet", calls.append, "wallet")
        try:
            ctx.step("mail", fail_once, "mail")
        finally:
            ctx.step("clean up", str)

    task_id = place.submit(order)
    place.until(task_id, TaskState.FAILED)
    place.until(place.replay(task_id), TaskState.SUCCEEDED)

    assert calls == ["card", "wallet", "mail", "mail"]


@pytest.mark.smoke
def test_signals_and_what_is_recorded_can_be_seen(place: Place) -> None:
    def order(ctx: Context, payload: Any) -> Any:
        paid = ctx.using(once=True).step("charge", lambda: {"id": 7, "sum": payload})
        return [paid["id"], ctx.wait_for("approved")]

    task_id = place.submit(order, 9007199254740993)
    place.signal(task_id, "noted", key=f"k-{task_id}")
    place.signal(task_id, "noted", key=f"k-{task_id}")
    with pytest.raises(IdempotencyConflict):
        place.signal(task_id, "noted", "else", key=f"k-{task_id}")
    with pytest.raises(AlreadyExists):
        place.signal(task_id, "noted")
    place.until(task_id, TaskState.SCHEDULED)
    place.signal(task_id, "approved", {"by": "ann"})
    done = place.until(task_id, TaskState.SUCCEEDED)
    assert done.result == [7, {"by": "ann"}]
    assert place.steps(task_id) == [
        ("signal:noted", "DONE", None),
        ("charge", "DONE", {"id": 7, "sum": 9007199254740993}),
        ("signal:approved", "DONE", {"by": "ann"}),
    ]
    with pytest.raises(FailedPrecondition):
        place.signal(task_id, "late")


@pytest.mark.parametrize("happened", [True, False])
@pytest.mark.parametrize("canceled", [True, False])
def test_a_person_decides_about_the_open_step(place: Place, happened: bool, canceled: bool) -> None:
    charged: list[int] = []

    def order(ctx: Context, payload: Any) -> Any:
        return [ctx.step("price", lambda: 5), ctx.using(once=True).step("charge", charge, ctx.task.task_id)]

    def charge(task_id: str) -> int:
        if canceled:
            place.orbit.cancel_task(task_id, place.orbit.get_task(task_id).revision)
        charged.append(1)
        if len(charged) == 1:
            raise TimeoutError("the provider does not answer")
        return 2

    task_id = place.submit(order)
    left = place.until(task_id, TaskState.UNKNOWN)
    assert place.steps(task_id) == [("price", "DONE", 5), ("charge", "OPEN", None)]
    with pytest.raises(FailedPrecondition):
        place.orbit.reconcile_task(task_id, left.revision, "CONTINUE", "books", step="price")
    if happened:
        place.orbit.reconcile_task(task_id, left.revision, "CONTINUE", "books", step="charge", result=1)
    else:
        place.orbit.reconcile_task(task_id, left.revision, "RETRY", "books")
    ended = place.until(task_id, TaskState.CANCELED if canceled else TaskState.SUCCEEDED)
    assert ended.result == (None if canceled else [5, 1] if happened else [5, 2])


@pytest.mark.smoke
def test_a_replay_resumes_after_the_completed_steps_by_default(place: Place) -> None:
    charged: list[int] = []
    is_broken = [True]

    def order(ctx: Context, payload: Any) -> Any:
        ctx.using(once=True).step("charge", lambda: charged.append(1))
        if is_broken:
            raise Fail("BROKEN")
        return len(charged)

    first = place.submit(order)
    place.until(first, TaskState.FAILED)
    second = place.replay(first)
    place.until(second, TaskState.FAILED)
    is_broken.clear()
    assert place.until(place.replay(second, steps=False), TaskState.SUCCEEDED).result == 2


def test_a_parent_is_replayed_behind_its_charge_once_the_child_that_failed_was(place: Place) -> None:
    charged: list[int] = []
    is_broken = [True]

    def order(ctx: Context, payload: Any) -> Any:
        ctx.using(once=True).step("charge", lambda: charged.append(1))
        return ctx.gather([ctx.child("photo", number) for number in range(3)])

    def photo(ctx: Context, payload: Any) -> Any:
        if payload == 1 and is_broken:
            raise Fail("TORN")
        return payload

    place.worker.handler("photo")(photo)
    first = place.submit(order)
    failed = place.until(first, TaskState.FAILED)
    assert failed.error is not None and failed.error.code == "ChildFailed"
    second = place.replay(first)
    place.until(second, TaskState.FAILED)
    is_broken.clear()
    (torn,) = place.orbit.list_tasks(parent_task_id=first, states=["FAILED"])
    place.until(place.replay(torn.task_id), TaskState.SUCCEEDED)
    assert place.until(place.replay(second), TaskState.SUCCEEDED).result == [0, 1, 2]
    assert charged == [1]


def test_a_family_is_canceled_together(place: Place) -> None:
    def parent(ctx: Context, payload: Any) -> Any:
        return ctx.gather([ctx.child("later", number, delay_ms=3_600_000) for number in range(3)])

    task_id = place.submit(parent)
    waiting = place.until(task_id, TaskState.SCHEDULED)
    place.orbit.cancel_task(task_id, waiting.revision, children=True)
    assert {one.state for one in place.orbit.list_tasks(parent_task_id=task_id)} == {TaskState.CANCELED}

    waiting = place.until(place.submit(parent), TaskState.SCHEDULED)
    result = place.orbit.cancel_tasks(queue=waiting.queue_id, handler=waiting.handler, children=True)
    assert (result.matched, result.canceled, result.children_canceled) == (1, 1, 3)
    assert {one.state for one in place.orbit.list_tasks(parent_task_id=waiting.task_id)} == {TaskState.CANCELED}


def test_branches_of_a_coroutine_wait_together_and_finish_what_they_began(place: Place) -> None:
    """Otherwise a charge would go on beside an attempt that has ended, and nobody would hear of it."""
    charged: list[str] = []

    async def charge(name: str) -> str:
        await asyncio.sleep(0.05)
        charged.append(name)
        return name

    async def approved(ctx: Context, name: str) -> str:
        return await ctx.using(once=True).step(f"charge {name}", charge, await ctx.wait_for(name))

    async def order(ctx: Context, payload: Any) -> Any:
        return await asyncio.gather(
            approved(ctx, "a"), ctx.using(once=True).step("charge", charge, "at once"), approved(ctx, "b")
        )

    task_id = place.submit(order)
    place.until(task_id, TaskState.SCHEDULED)
    assert charged == ["at once"]
    place.signal(task_id, "b", "second")
    # The other branch does not have to wait for the first.
    eventually(lambda: place.until(task_id, TaskState.SCHEDULED) and charged == ["at once", "second"])
    place.signal(task_id, "a", "first")
    assert place.until(task_id, TaskState.SUCCEEDED).result == ["first", "at once", "second"]


def test_branches_may_come_to_their_children_in_any_order(place: Place) -> None:
    async def photos(ctx: Context, name: str) -> Any:
        await ctx.wait_for(name)
        return await ctx.gather([ctx.child("photo", name)], name=f"photos {name}")

    async def order(ctx: Context, payload: Any) -> Any:
        return await asyncio.gather(photos(ctx, "a"), photos(ctx, "b"))

    place.worker.handler("photo")(lambda ctx, payload: payload)
    task_id = place.submit(order)
    place.until(task_id, TaskState.SCHEDULED)
    place.signal(task_id, "b")
    eventually(lambda: place.until(task_id, TaskState.SCHEDULED) and len(place.steps(task_id)) == 3)
    place.signal(task_id, "a")
    assert place.until(task_id, TaskState.SUCCEEDED).result == [["a"], ["b"]]


def test_results_that_are_too_large_are_refused_before_they_are_sent(place: Place) -> None:
    def order(ctx: Context, payload: Any) -> Any:
        ctx.using(once=payload).step("film", lambda: "x" * 2**21)

    plain, once = place.submit(order, False), place.submit(order, True)
    failed = place.until(plain, TaskState.FAILED)
    assert failed.error is not None and failed.error.code == "STEP_LIMIT"
    place.until(once, TaskState.UNKNOWN)


def test_a_signal_that_came_in_time_is_never_taken_for_a_time_out(place: Place) -> None:
    """The attempt began before the signal, and looks for it when its time is up."""
    attempts: list[int] = []

    def order(ctx: Context, payload: Any) -> Any:
        attempts.append(ctx.attempt)
        if len(attempts) == 1:
            place.signal(ctx.task.task_id, "approved", "yes")
        return ctx.wait_for("approved", timeout=0, default="nobody")

    assert place.until(place.submit(order), TaskState.SUCCEEDED).result == "yes"


def test_a_gather_with_more_children_than_fit_into_the_queue_runs_each_once(place: Place) -> None:
    place.orbit.update_queue(place.queue.queue_id, place.queue.revision, max_unfinished=4)
    ran: list[int] = []

    @place.worker.handler("double")
    def double(ctx: Context, number: int) -> int:
        ran.append(number)
        return 2 * number

    def fan_out(ctx: Context, payload: Any) -> Any:
        return ctx.gather([ctx.child("double", number) for number in range(14)])

    task = place.until(place.submit(fan_out), TaskState.SUCCEEDED)

    assert task.result == [2 * number for number in range(14)]
    assert sorted(ran) == list(range(14))


def test_a_gather_waits_until_other_tasks_leave_room_for_the_rest(place: Place) -> None:
    full = place.orbit.create_queue(f"full-{secrets.token_hex(6)}", max_unfinished=1).queue_id
    other = place.orbit.submit_task(secrets.token_hex(8), SubmitTask(full, "unserved", None)).task
    place.worker.handler("echo")(lambda ctx, payload: payload)

    def fan_out(ctx: Context, payload: Any) -> Any:
        return ctx.gather([ctx.child("echo", 1), ctx.child("unserved", 2, queue=full)])

    task_id = place.submit(fan_out)
    task = place.until(task_id, TaskState.SCHEDULED)
    eventually(lambda: place.orbit.get_task(task_id).attempts >= 2)  # The second attempt adds no child.
    assert task.error is None

    place.orbit.cancel_task(other.task_id, other.revision)
    if isinstance(place.orbit, InMemoryOrbit):
        place.orbit.advance(60)
        place.orbit.run_pending(place.worker)

    eventually(lambda: len(list(place.orbit.list_tasks(parent_task_id=task_id))) == 2)


def test_a_parent_that_fills_the_queue_itself_fails_instead_of_waiting(place: Place) -> None:
    place.orbit.update_queue(place.queue.queue_id, place.queue.revision, max_unfinished=1)
    place.worker.handler("parent", steps=True)(lambda ctx, payload: ctx.gather([ctx.child("parent")]))
    accepted = place.orbit.submit_task(secrets.token_hex(8), SubmitTask(place.queue.queue_id, "parent", None))

    assert "QUEUE_FULL" in place.until(accepted.task_id, TaskState.FAILED).error.message


def test_children_that_change_their_order_while_waiting_for_room_do_not_run_twice(place: Place) -> None:
    place.orbit.update_queue(place.queue.queue_id, place.queue.revision, max_unfinished=4)
    ran: list[str] = []
    place.worker.handler("note")(lambda ctx, letter: ran.append(letter))

    def fan_out(ctx: Context, payload: Any) -> Any:
        return ctx.gather([ctx.child("note", letter) for letter in ("abcdef" if ctx.attempt == 1 else "defabc")])

    task = place.until(place.submit(fan_out), TaskState.FAILED)

    assert task.error.code == "STEP_CHANGED"
    assert len(list(place.orbit.list_tasks(parent_task_id=task.task_id))) == len(set(ran)) == len(ran)


def test_a_replay_does_not_repeat_the_children_from_before_a_wait_for_room(place: Place) -> None:
    full = place.orbit.create_queue(f"full-{secrets.token_hex(6)}", max_unfinished=0)
    ran: list[int] = []
    place.worker.handler("note")(lambda ctx, number: ran.append(number))

    def fan_out(ctx: Context, payload: Any) -> Any:
        queues = [place.queue.queue_id, payload if ctx.task.task_id in original else place.queue.queue_id] * 2
        return ctx.gather([ctx.child("note", number, queue=queue) for number, queue in enumerate(queues)])

    original = [place.submit(fan_out, full.queue_id)]
    place.until(original[0], TaskState.SCHEDULED)
    eventually(lambda: sorted(ran) == [0, 2])
    DirectControl(place.orbit, original[0]).cancel(None)
    place.until(original[0], TaskState.CANCELED)

    assert place.until(place.replay(original[0]), TaskState.SUCCEEDED).result == [None] * 4
    assert sorted(ran) == [0, 1, 2, 3]


def test_the_exception_of_a_once_step_is_reported_although_another_branch_waits(place: Place) -> None:
    async def charge() -> None:
        await asyncio.sleep(0.05)
        raise TimeoutError("the bank did not answer")

    async def pay(ctx: Context, payload: Any) -> Any:
        await asyncio.gather(ctx.using(once=True).step("charge", charge), ctx.wait_for("approved"))

    task = place.until(place.submit(pay), TaskState.UNKNOWN)

    assert (task.error.code, "the bank did not answer" in task.error.message) == ("UNKNOWN", True)


@pytest.mark.parametrize(
    ("function", "refused"),
    [(7, ()), (dict, ("KeyError",)), (lambda: {}["card"], [KeyError]), (lambda: {}["card"], KeyError | ValueError)],
)
def test_a_mistake_in_the_call_of_a_once_step_is_not_an_unknown_outcome(place: Place, function, refused) -> None:
    place.worker.handler("pay", steps=True)(
        lambda ctx, payload: ctx.using(once=True, refused=refused).step("charge", function)
    )
    accepted = place.orbit.submit_task(secrets.token_hex(8), SubmitTask(place.queue.queue_id, "pay", None))

    assert place.until(accepted.task_id, TaskState.FAILED).error.code in ("TypeError", "KeyError")


def test_a_sleep_does_not_take_the_timeout_of_an_earlier_wait_with_its_name(place: Place) -> None:
    def changed(ctx: Context, payload: Any) -> Any:
        return ctx.wait_for("a", timeout=3600) if ctx.attempt == 1 else ctx.sleep("a", 3600)

    task_id = place.submit(changed)
    place.until(task_id, TaskState.SCHEDULED)
    place.signal(task_id, "a")

    assert place.until(task_id, TaskState.FAILED).error.code == "STEP_CHANGED"
