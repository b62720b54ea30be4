"""Repeated waits for a signal, and waits for the first of several, on the in-memory Orbit."""

import asyncio

import pytest

from orbit_sdk.testing import run_handler
from tests.support.sdk.workflow_run import WorkflowRun


@pytest.mark.smoke
@pytest.mark.parametrize("in_steps", [(), (0,), (1,), (0, 1, 2)])
def test_a_later_wait_gets_the_signal_and_the_earlier_ones_still_time_out(in_steps):
    def flow(ctx, _):
        def wait():
            return ctx.wait_for("approved", timeout=600, default="late")

        seen = [ctx.step(f"round {number}", wait) if number in in_steps else wait() for number in range(3)]
        ctx.sleep("pause", 60)
        return seen

    run = WorkflowRun(flow)
    run.advance(600)
    run.advance(600)
    run.signal(approved="ada")

    assert run.to_end().result == ["late", "late", "ada"]


def test_the_first_of_several_signals_wins_in_every_attempt():
    def flow(ctx, _):
        seen = [ctx.wait_for_any(["approved", "rejected"], timeout=timeout, default=None) for timeout in (600, None)]
        return [*seen, ctx.wait_for("approved")]

    run = WorkflowRun(flow)
    run.advance(600)
    run.signal(rejected="bob")

    assert run.signal(approved="ada").result == [None, ["rejected", "bob"], "ada"]


def test_a_timeout_names_all_the_signals():
    error = WorkflowRun(lambda ctx, _: ctx.wait_for_any(["a", "b"], timeout=60)).to_end().error

    assert error.code == "WaitTimeout"
    assert "'a' or 'b'" in error.message


def test_a_timeout_from_an_earlier_release_is_that_of_the_first_wait():
    recorded = {"a": {"until": "2020-01-01T00:00:00.000000Z"}, "a:over": None, "signal:a": 7}

    def flow(ctx, _):
        return [ctx.step("first", lambda: ctx.wait_for("a", timeout=9, default=0)), ctx.wait_for("a")]

    assert run_handler(flow, None, steps=recorded).result == [0, 7]


async def waits_for_too_many(ctx, _):
    await asyncio.gather(*(ctx.wait_for_any([f"yes {one}", f"no {one}"]) for one in range(9)))


@pytest.mark.parametrize(
    ("flow", "message"),
    [
        (lambda ctx, _: [ctx.wait_for("a"), ctx.wait_for("a")], "only after it has timed out"),
        (lambda ctx, _: ctx.wait_for_any("ab"), "must be a list of signal names"),
        (lambda ctx, _: ctx.wait_for_any([]), "1 to 16 elements, not 0"),
        (lambda ctx, _: ctx.wait_for_any(map(str, range(17))), "1 to 16 elements, not 17"),
        (lambda ctx, _: ctx.wait_for_any(["a", 5]), "a signal's name must be"),
        (waits_for_too_many, "at most 16 signals"),
    ],
)
def test_a_wrong_wait_is_refused(flow, message):
    assert message in run_handler(flow, None, steps={"signal:a": 1}).error.message
