"""`ctx.step` in process: what is run, what is remembered, and what an exception means."""

import asyncio
from datetime import timedelta
from typing import Any

import pytest

from orbit_sdk import ConfigError, Context, Fail, RetryPolicy, SubmitTask, Unknown, Worker
from orbit_sdk.app import App, Config, chain, chord, group
from orbit_sdk.cli.invocation import Invocation
from orbit_sdk.cli.root import run
from orbit_sdk.testing import InMemoryOrbit, orbit_in_memory, run_handler
from orbit_sdk.worker.handling.handlers import Handlers
from orbit_sdk.worker.workflows import publishing


class Declined(Exception):
    pass


def raising(error: BaseException) -> Any:
    raise error


def ending(handler: Any, recorded: Any = None) -> tuple[str, str | None]:
    """The outcome of an attempt and its error code."""
    run = run_handler(handler, None, steps=recorded)
    return run.outcome, run.error and run.error.code


def test_a_step_that_is_recorded_is_not_run_and_gives_its_result() -> None:
    def handler(ctx: Context, payload: Any) -> Any:
        return [ctx.step("a", lambda: raising(AssertionError("ran again"))), ctx.step("b", lambda x: (x, x), payload)]

    run = run_handler(handler, 2, steps={"a": {"id": 7}})
    assert run.result == [{"id": 7}, [2, 2]]
    assert run.steps == {"a": {"id": 7}, "b": [2, 2]}


def test_coroutines_await_their_steps() -> None:
    async def charge(amount: int) -> int:
        return amount + 1

    async def handler(ctx: Context, payload: Any) -> Any:
        return await ctx.using(once=True).step("charge", charge, payload) + await ctx.step("plain", lambda: 1)

    assert run_handler(handler, 2).result == 4


@pytest.mark.parametrize(
    ("error", "once", "outcome", "code"),
    [
        (ValueError("no"), False, "FAILED", "ValueError"),
        (ValueError("no"), True, "UNKNOWN", "UNKNOWN"),
        (Declined(), True, "FAILED", "Declined"),
        (Fail("GONE"), True, "UNKNOWN", "UNKNOWN"),
        (Unknown("timed out", code="TIMEOUT"), False, "UNKNOWN", "TIMEOUT"),
    ],
)
def test_what_an_exception_out_of_a_step_means(error: BaseException, once: bool, outcome: str, code: str) -> None:
    def handler(ctx: Context, payload: Any) -> None:
        try:
            ctx.using(once=once, refused=(Declined,) if once else ()).step("charge", raising, error)
        except Declined:
            raise
        except Exception as caught:
            if once:
                raise AssertionError("an unknown outcome was taken for a failure") from caught
            raise

    assert ending(handler) == (outcome, code)


def test_a_name_identifies_one_step_of_an_attempt() -> None:
    run = run_handler(lambda ctx, payload: [ctx.step("a", int), ctx.step("a", int)], None)
    assert (run.error and run.error.code, run.retryable) == ("DUPLICATE_STEP", False)


def test_a_handler_with_steps_cannot_run_in_a_process() -> None:
    with pytest.raises(ConfigError, match="process"):
        Handlers().add(lambda ctx, payload: None, name="x", version="v1", process=True, steps=True)


def test_a_sleep_ends_the_attempt_until_its_time_and_is_passed_afterwards() -> None:
    def handler(ctx: Context, payload: Any) -> str:
        try:
            ctx.sleep("cool off", timedelta(hours=1))
        except Exception as caught:
            raise AssertionError("a wait is no failure") from caught
        return "done"

    first = run_handler(handler, None)
    assert first.outcome == "WAITING" and first.wait == first.steps["cool off"]
    assert run_handler(handler, None, steps=first.steps).wait == first.wait, "asked again too early"
    past = {"cool off": {"until": "2020-01-01T00:00:00Z"}}
    assert run_handler(handler, None, steps=past).result == "done"


def test_a_signal_is_waited_for_and_a_time_out_holds_for_every_later_attempt() -> None:
    def handler(ctx: Context, payload: Any) -> Any:
        return ctx.wait_for("approved", timeout=timedelta(days=2), default="nobody")

    first = run_handler(handler, None)
    assert first.wait == {"signals": ["approved"], **first.steps["approved"]}
    signaled = {**first.steps, "signal:approved": {"by": "ann"}}
    assert run_handler(handler, None, steps=signaled).result == {"by": "ann"}
    late = run_handler(handler, None, steps={"approved": {"until": "2020-01-01T00:00:00Z"}})
    assert late.result == "nobody"
    assert run_handler(handler, None, steps={**late.steps, "signal:approved": 1}).result == "nobody"


def test_without_a_default_a_time_out_is_raised() -> None:
    async def handler(ctx: Context, payload: Any) -> Any:
        await ctx.sleep("a moment", 0.01)
        return await ctx.wait_for("approved", timeout=0)

    first = run_handler(handler, None)
    assert first.outcome == "WAITING", "a signal may have come since the attempt began"
    assert ending(handler, first.steps) == ("FAILED", "WaitTimeout")


async def charging() -> int:
    return 7


async def forgets_to_await(ctx: Context, payload: Any) -> str:
    ctx.using(once=True).step("charge", charging)
    return "charged"


def catches_everything(ctx: Context, payload: Any) -> str:
    try:
        ctx.sleep("cool off", 3600)
    except BaseException:
        return "done"
    return "later"


@pytest.mark.parametrize(
    ("handler", "recorded", "outcome", "code"),
    [
        (forgets_to_await, {}, "FAILED", "NOT_AWAITED"),
        (catches_everything, {}, "FAILED", "WAIT_CAUGHT"),
        (lambda ctx, payload: ctx.using(once=True).step("a", charging), {}, "FAILED", "ConfigError"),
        (lambda ctx, payload: ctx.step("signal:a", int), {}, "FAILED", "ConfigError"),
        (lambda ctx, payload: ctx.step("a", lambda: {1}), {}, "FAILED", "INVALID_RESULT"),
        (lambda ctx, payload: ctx.using(once=True).step("a", lambda: {1}), {}, "UNKNOWN", "UNKNOWN"),
        (lambda ctx, payload: ctx.using(once=True).step("a", lambda: ctx.sleep("b", 9)), {}, "UNKNOWN", "UNKNOWN"),
        (lambda ctx, payload: ctx.sleep("a", 3600), {"a": 5}, "FAILED", "STEP_CHANGED"),
        (lambda ctx, payload: ctx.wait_for("a", timeout=9), {"a": {"id": 7}}, "FAILED", "STEP_CHANGED"),
        (lambda ctx, payload: ctx.gather([ctx.child("x")]), {"gather 1": ""}, "FAILED", "STEP_CHANGED"),
        (lambda ctx, payload: (ctx.step("a:over", int), ctx.wait_for("a")), {}, "FAILED", "DUPLICATE_STEP"),
        (lambda ctx, payload: ctx.wait_for("a" * 122), {}, "FAILED", "ConfigError"),
    ],
)
def test_what_is_used_wrongly_is_said_and_never_taken_for_a_success(
    handler: Any, recorded: dict[str, Any], outcome: str, code: str
) -> None:
    assert ending(handler, recorded) == (outcome, code)


@pytest.mark.parametrize(
    ("others", "outcome"), [([], "WAITING"), ([ValueError("no")], "FAILED"), ([Unknown(), ValueError()], "UNKNOWN")]
)
def test_a_task_group_waits_if_nothing_worse_happened(others: list[BaseException], outcome: str) -> None:
    async def fail(error: BaseException) -> None:
        raise error

    async def handler(ctx: Context, payload: Any) -> None:
        async with asyncio.TaskGroup() as branches:
            branches.create_task(ctx.sleep("until noon", 3600))
            branches.create_task(ctx.wait_for("approved"))
            for error in others:
                branches.create_task(fail(error))

    assert run_handler(handler, None).outcome == outcome


def test_a_time_that_has_passed_already_is_no_reason_to_wait() -> None:
    assert run_handler(lambda ctx, payload: ctx.sleep("until noon", -1), None).outcome == "SUCCEEDED"


def test_steps_that_must_not_run_twice_take_turns() -> None:
    """Orbit can ask a person about one of them."""
    open_now: list[str] = []

    async def charge(name: str) -> str:
        open_now.append(name)
        await asyncio.sleep(0)
        assert open_now == [name]
        return open_now.pop()

    async def handler(ctx: Context, payload: Any) -> Any:
        return await asyncio.gather(*(ctx.using(once=True).step(name, charge, name) for name in "abc"))

    assert run_handler(handler, None).result == ["a", "b", "c"]


# -- whole tasks, in memory


def shop(worker: Worker, charged: list[Any]) -> None:
    @worker.handler("order", steps=True)
    def order(ctx: Context, payload: Any) -> Any:
        paid = ctx.using(once=True).step("charge", lambda: charged.append(payload) or {"id": 7})
        photos = ctx.gather([ctx.child("photo", number) for number in range(3)])
        return [paid["id"], photos, ctx.wait_for("approved")]

    worker.handler("photo")(lambda ctx, payload: payload * 2)


def in_memory() -> tuple[InMemoryOrbit, Worker, str]:
    orbit = InMemoryOrbit(queues=["work"])
    worker = Worker.from_credentials(orbit.credentials, queues=["work"])
    task = SubmitTask(queue="work", handler="order", payload=1, retry=RetryPolicy.safe())
    return orbit, worker, orbit.submit_task("order-1", task).task_id


@pytest.mark.parametrize("dies", ["die_after", "die_before_report"])
def test_a_worker_that_dies_around_a_charge_charges_once(dies: str) -> None:
    orbit, worker, task_id = in_memory()
    charged: list[Any] = []
    shop(worker, charged)
    getattr(orbit, dies)("charge")
    orbit.run_pending(worker)
    if dies == "die_before_report":
        left = orbit.get_task(task_id)
        assert left.state == "UNKNOWN" and [step.state for step in orbit.task_steps(task_id)] == ["OPEN"]
        orbit.reconcile_task(task_id, left.revision, "CONTINUE", "in the books", step="charge", result={"id": 7})
        orbit.run_pending(worker)
    assert orbit.get_task(task_id).state == "SCHEDULED"
    orbit.signal_task("s", task_id, "approved", "yes")
    orbit.run_pending(worker)
    done = orbit.get_task(task_id)
    assert (done.state, done.result, charged) == ("SUCCEEDED", [7, [0, 2, 4], "yes"], [1])


def test_a_worker_dies_in_a_branch_and_time_passes_for_each_sleep() -> None:
    orbit, worker, task_id = in_memory()

    @worker.handler("order", steps=True)
    async def order(ctx: Context, payload: Any) -> Any:
        charges = await asyncio.gather(*(ctx.using(once=True).step(name, lambda: 1) for name in "ab"))
        for hour in range(2):
            await ctx.sleep(f"hour {hour}", 3600)
        return charges

    orbit.die_after("a")
    orbit.run_pending(worker)
    for _ in range(2):
        assert orbit.get_task(task_id).state == "SCHEDULED"
        orbit.advance(3601)
        orbit.run_pending(worker)
    assert orbit.get_task(task_id).result == [1, 1]


def test_a_crash_that_never_happened_is_reported_at_the_end_of_the_block() -> None:
    app = App()

    @app.task(takes_context=True, steps=True)
    def order(ctx: Context) -> Any:
        return ctx.step("charge", lambda: 1)

    with pytest.warns(RuntimeWarning) as caught, orbit_in_memory() as orbit:
        orbit.die_after("charge")
        orbit.die_before_report("chrage")
        order.delay()
        orbit.run_pending(app)

    (warning,) = caught
    assert "'chrage'" in str(warning.message) and warning.filename == __file__


def test_a_child_that_fails_is_reported_with_all_outcomes() -> None:
    orbit, worker, _ = in_memory()
    seen: list[Any] = []

    @worker.handler("order", steps=True)
    def order(ctx: Context, payload: Any) -> Any:
        one, two = ctx.gather([ctx.child("photo", 1), ctx.child("photo", 2)], return_exceptions=True)
        seen.append((one, two.outcomes[0].error["code"]))
        assert str(two).startswith(f"child task {two.outcomes[0].task_id} is FAILED: TORN")
        ctx.gather([ctx.child("photo", 2)])

    worker.handler("photo")(lambda ctx, payload: raising(Fail("TORN")) if payload == 2 else payload)
    orbit.run_pending(worker)
    (failed,) = orbit.list_tasks(handler="order")
    assert seen and set(seen) == {(1, "TORN")}
    assert failed.error is not None and (failed.state, failed.error.code) == ("FAILED", "ChildFailed")


def test_the_canvas_runs_as_one_task() -> None:
    orbit = InMemoryOrbit(queues=["work"])
    app = App(Config(default_queue="work"), client=orbit)

    @app.task
    def add(one: int, two: int = 0) -> int:
        return one + two

    @app.task
    def total(numbers: list[int]) -> int:
        return sum(numbers)

    flows = [
        chain(add.s(1, 2), add.s(10), add.si(5)),
        group(add.s(number) for number in range(3)),
        chord(group(add.s(1), chain(add.s(2), add.s(3))), total.s()),
        chain(group(add.s(1), add.s(2)), total.s()),
        chord(group(add.s(number) for number in []), total.s()),
    ]
    sent = [flow.delay() for flow in flows]
    orbit.run_pending(app.worker())
    assert [handle.get(timeout=0) for handle in sent] == [5, [0, 1, 2], 6, 3, 0]
    with pytest.raises(ConfigError, match="no task"):
        group([]).delay()


def test_the_command_line_shows_steps_and_the_family(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    orbit, worker, task_id = in_memory()
    monkeypatch.setattr(Invocation, "client", orbit)
    shop(worker, [])
    orbit.run_pending(worker)

    def said(*arguments: str) -> list[str]:
        assert run(list(arguments)) == 0
        return capsys.readouterr().out.splitlines()

    assert [line.split("\t")[:2] for line in said("task", "steps", task_id)][-1] == ["gather 1:ended", "DONE"]
    family = said("task", "tree", task_id)
    assert family[0] == f"{task_id} order@v1 SCHEDULED"
    assert [line.split()[1:] for line in family[1:]] == [["photo@v1", "SUCCEEDED"]] * 3
    assert said("task", "signal", task_id, "approved", "--key", "s") == [f"sent signal approved to {task_id}"]


def test_a_node_that_is_away_while_outcomes_are_read_costs_the_parent_no_attempt() -> None:
    orbit, worker, task_id = in_memory()
    attempts: list[int] = []

    @worker.handler("order", steps=True)
    def order(ctx: Context, payload: Any) -> Any:
        attempts.append(ctx.attempt)
        orbit.lose_next_answer()
        return ctx.gather([ctx.child("photo", 1), ctx.child("photo", 2)])

    worker.handler("photo")(lambda ctx, payload: payload)
    orbit.run_pending(worker)
    assert (orbit.get_task(task_id).result, attempts) == ([1, 2], [1, 2])


@pytest.mark.parametrize(("seconds", "waits"), [(30, True), (0, False)])
def test_children_of_unknown_outcome_are_submitted_again_for_a_limited_time(
    seconds: float, waits: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(publishing, "RETRY_SECONDS", seconds)
    orbit, worker, task_id = in_memory()
    worker.handler("order", steps=True)(lambda ctx, payload: ctx.gather([ctx.child("photo", 1), ctx.child("photo", 2)]))
    orbit.unknown_next_commit()
    orbit.run_pending(worker)
    assert len(list(orbit.list_tasks(parent_task_id=task_id))) == (2 if waits else 1)


def cleans_up_after_sleep(ctx: Context, payload: Any) -> None:
    try:
        ctx.sleep("hold", 3600)
    finally:
        ctx.step("release", int)


async def cleans_up_after_branches(ctx: Context, payload: Any) -> None:
    try:
        await asyncio.gather(ctx.wait_for("paid"), ctx.sleep("hold", 3600))
    finally:
        await ctx.step("release", int)


async def cleans_up_after_task_group(ctx: Context, payload: Any) -> None:
    try:
        async with asyncio.TaskGroup() as branches:
            branches.create_task(ctx.wait_for("paid"))
    finally:
        await ctx.step("release", int)


@pytest.mark.parametrize("handler", [cleans_up_after_sleep, cleans_up_after_branches, cleans_up_after_task_group])
def test_a_step_in_a_finally_block_does_not_run_when_the_task_only_begins_to_wait(handler: Any) -> None:
    run = run_handler(handler, None)
    assert (run.outcome, "release" in run.steps) == ("WAITING", False)
