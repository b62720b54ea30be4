"""A task that branches on the exception of a step is warned, because exceptions are not recorded."""

import asyncio
from contextlib import suppress

import pytest

from orbit_sdk import App


class Declined(Exception):
    pass


def decline():
    raise Declined


def falls_back(ctx):
    try:
        ctx.step("card", decline, once=True, refused=(Declined,))
    except Declined:
        ctx.step("wallet", str, once=True)
    ctx.step("mail", str)


def ignores_it_and_waits(ctx):
    with suppress(Declined):
        ctx.step("card", decline)
    ctx.wait_for("approved")


async def falls_back_in_a_coroutine(ctx):
    try:
        await ctx.step("card", decline)
    except Declined:
        await ctx.step("wallet", str)


def catches_it_inside_a_step(ctx):
    def try_card():
        with suppress(Declined):
            ctx.step("card", decline)

    ctx.step("payment", try_card)
    ctx.step("mail", str)


async def fails_while_another_branch_continues(ctx):
    async def other():
        await asyncio.sleep(0)
        await ctx.step("mail", str)

    await asyncio.gather(ctx.step("card", decline), other(), return_exceptions=True)


@pytest.mark.parametrize(
    ("function", "warnings"),
    [
        (falls_back, 1),
        (ignores_it_and_waits, 1),
        (falls_back_in_a_coroutine, 1),
        (catches_it_inside_a_step, 0),
        (fails_while_another_branch_continues, 0),
    ],
)
def test_continuing_after_the_exception_of_a_step_logs_one_warning(orbit, caplog, function, warnings):
    orbit.create_queue("default")
    app = App(client=orbit)
    handle = app.task(steps=True)(function).delay()

    orbit.run_pending(app)

    assert handle.task().error is None
    assert caplog.text.count("Step 'card' raised Declined, and the task continued") == warnings


def test_a_failure_that_a_step_returns_is_final(orbit):
    orbit.create_queue("default")
    app, charged, cards = App(client=orbit), [], iter([None, "card"])

    @app.task(steps=True)
    def pay(ctx):
        charged.append(ctx.step("card", next, cards, once=True) or ctx.step("wallet", str, "wallet", once=True))
        ctx.sleep("cool off", 60)

    pay.delay()
    orbit.run_pending(app)
    orbit.advance(61)
    orbit.run_pending(app)

    assert charged == ["wallet", "wallet"]  # Both attempts take the same branch.
