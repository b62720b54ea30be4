"""The tries of a step, on the in-memory Orbit."""

import asyncio
from contextlib import suppress
from unittest.mock import Mock

import pytest

from orbit_sdk import Fail, Retry, RetryPolicy
from tests.support.sdk.workflow_run import WorkflowRun


@pytest.mark.smoke
def test_steps_that_each_fail_once_use_none_of_the_tasks_attempts():
    flaky = Mock(side_effect=[OSError("down"), 1, OSError, 2, OSError, 3])
    run = WorkflowRun(lambda ctx, _: [ctx.using(retry=2).step(name, flaky) for name in "abc"], attempts=1)

    assert (run.task.state, run.task.error.message) == ("SCHEDULED", "down (step 'a', try 1 of 2)")
    assert run.to_end().result == [1, 2, 3]


@pytest.mark.parametrize(
    ("options", "error", "calls", "state"),
    [
        ({"retry": 4}, OSError(), 4, "FAILED"),
        ({"retry": 4}, Retry(), 4, "FAILED"),
        ({"retry": 4}, Fail("NO"), 1, "FAILED"),
        ({"retry": 4}, Fail("NO", retryable=True), 4, "FAILED"),
        ({"retry": RetryPolicy.never()}, Retry(), 1, "FAILED"),
        ({"retry": RetryPolicy.on_request(4)}, OSError(), 1, "FAILED"),
        ({"retry": RetryPolicy.on_request(4)}, Retry(), 4, "FAILED"),
        ({"retry": 4, "once": True}, OSError(), 1, "UNKNOWN"),
        ({"retry": 4, "once": True}, Retry(), 4, "FAILED"),
        ({"retry": 4, "once": True, "refused": OSError}, OSError(), 4, "FAILED"),
        ({"once": True}, Retry(), 1, "UNKNOWN"),
        ({"retry": 0}, OSError(), 0, "FAILED"),
    ],
)
def test_the_options_and_the_exception_decide_the_number_of_tries(options, error, calls, state):
    broken = Mock(side_effect=error)
    ended = WorkflowRun(lambda ctx, _: ctx.using(**options).step("a", broken)).to_end()

    assert (broken.call_count, ended.state) == (calls, state)


def test_the_backoff_grows_to_its_maximum_and_run_now_ends_it():
    policy = RetryPolicy.safe(5, initial_backoff_ms=100_000, multiplier=3, max_backoff_ms=500_000)
    flaky = Mock(side_effect=[OSError, OSError, OSError, Retry(after=7000), "done"])
    run = WorkflowRun(lambda ctx, _: ctx.using(retry=policy).step("a", flaky))

    for seconds in (100, 300, 500, 7000):
        assert 0.7 * seconds < (run.task.available_at - run.task.updated_at).total_seconds() <= seconds
        run.orbit.run_task_now(run.task_id, run.task.revision)
        run.advance(0)
    assert run.task.result == "done"


def test_cleanup_runs_after_the_last_try_and_a_replay_gets_new_tries():
    broken = Mock(side_effect=OSError)

    def flow(ctx, _):
        try:
            ctx.using(retry=3).step("a", broken)
        finally:
            ctx.step("cleanup", lambda: broken.call_count)
            ctx.sleep("pause", 60)

    run = WorkflowRun(flow)
    assert (run.to_end().error.code, broken.call_count, run.records["cleanup"]) == ("OSError", 3, 3)
    run.replay()
    assert (run.to_end().error.code, broken.call_count) == ("OSError", 6)


def test_a_cancel_ends_the_backoff_and_the_replay_has_all_tries():
    broken = Mock(side_effect=OSError)
    run = WorkflowRun(lambda ctx, _: ctx.using(retry=3).step("a", broken))

    run.orbit.cancel_task(run.task_id, run.task.revision)
    assert (run.to_end().state, broken.call_count) == ("CANCELED", 1)
    run.replay()
    assert (run.to_end().state, broken.call_count) == ("FAILED", 4)


def test_each_call_in_a_loop_has_its_own_tries():
    broken = Mock(side_effect=OSError)

    def flow(ctx, _):
        for _ in range(2):
            with suppress(OSError):
                ctx.using(retry=3).step("a", broken)

    assert (WorkflowRun(flow).to_end().state, broken.call_count) == ("SUCCEEDED", 6)


def test_a_try_after_the_deadline_is_not_awaited():
    slow = Mock(side_effect=Retry(after=7200))
    run = WorkflowRun(lambda ctx, _: ctx.using(retry=3).step("a", slow), expires_in_ms=3_600_000)

    assert (run.task.state, run.task.error.code) == ("FAILED", "RETRY")


def test_a_step_is_retried_while_another_branch_waits_for_a_signal():
    flaky = Mock(side_effect=[OSError, "done"])

    async def flow(ctx, _):
        return await asyncio.gather(ctx.wait_for("go"), ctx.using(retry=2).step("a", flaky))

    run = WorkflowRun(flow)
    run.advance(60)
    assert flaky.call_count == 2
    assert run.signal(go=1).result == [1, "done"]


@pytest.mark.parametrize("return_exceptions", [False, True])
def test_a_branch_gets_no_further_try_when_another_is_retried(return_exceptions):
    flaky, broken = Mock(side_effect=[OSError, "done"]), Mock(side_effect=KeyError)

    async def after_a_while(function, turns):
        for _ in range(turns):
            await asyncio.sleep(0)
        return function()

    async def flow(ctx, _):
        first = ctx.using(retry=2).step("a", after_a_while, flaky, 1)
        second = ctx.using(retry=1).step("b", after_a_while, broken, 50)
        await asyncio.gather(first, second, return_exceptions=return_exceptions)

    assert WorkflowRun(flow).to_end().state == ("SUCCEEDED" if return_exceptions else "FAILED")
    assert (flaky.call_count, broken.call_count) == (2, 1)
