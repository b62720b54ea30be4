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


async def falls_back_after_concurrent_steps(ctx):
    try:
        await asyncio.gather(ctx.step("mail", str), ctx.step("card", decline))
    except Declined:
        await ctx.step("wallet", str)


def cleans_up_and_fails(ctx):
    try:
        ctx.step("card", decline)
    finally:
        ctx.step("clean up", str)


def gives_up(ctx):
    with suppress(Declined):
        ctx.step("card", decline)


@pytest.mark.parametrize(
    ("function", "warnings"),
    [
        (falls_back, 1),
        (ignores_it_and_waits, 1),
        (falls_back_in_a_coroutine, 1),
        (falls_back_after_concurrent_steps, 1),
        (catches_it_inside_a_step, 0),
        (cleans_up_and_fails, 0),
        (gives_up, 0),
    ],
)
def test_continuing_after_the_exception_of_a_step_logs_one_warning(orbit, caplog, function, warnings):
    orbit.create_queue("default")
    app = App(client=orbit)
    handle = app.task(steps=True)(function).delay()

    orbit.run_pending(app)

    assert (handle.task().error is not None) == (function is cleans_up_and_fails)
    assert caplog.text.count("Step 'card' raised Declined, and the task continued") == warnings


def test_a_failure_that_a_step_returns_is_final(orbit):
    orbit.create_queue("default")
    app, charged, card_works = App(client=orbit), [], iter([False, True])

    def charge(method):
        if method == "card" and not next(card_works):
            return None
        charged.append(method)
        return method

    @app.task(steps=True)
    def pay(ctx):
        method = ctx.step("card", charge, "card", once=True) or ctx.step("wallet", charge, "wallet", once=True)
        ctx.sleep("cool off", 60)
        return method

    handle = pay.delay()
    orbit.run_pending(app)
    orbit.advance(61)
    orbit.run_pending(app)

    assert (handle.get(0), charged) == ("wallet", ["wallet"])
