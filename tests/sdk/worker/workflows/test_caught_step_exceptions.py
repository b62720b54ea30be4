"""Later attempts take the branch that a step's exception led to, and retries still repeat a step that failed."""

import asyncio
import errno
import inspect
from contextlib import suppress
from decimal import Decimal
from types import SimpleNamespace

import pytest

from orbit_sdk import App, Retry
from orbit_sdk.testing import run_handler
from orbit_sdk.worker.outcomes import Died
from orbit_sdk.worker.reporting.masking.log_records import masked_exc_info
from orbit_sdk.worker.workflows.exception_records import rebuilt, record_of


class Declined(Exception):
    def __init__(self, *, amount):
        super().__init__(f"declined {amount}")
        self.amount = amount


class Bank:
    """Declines each method the given number of times."""

    def __init__(self, declines):
        self.declines, self.calls = declines, []

    def __call__(self, method):
        self.calls.append(method)
        if self.calls.count(method) <= self.declines.get(method, 0):
            raise Declined(amount=1)


def falls_back(ctx, bank):
    try:
        ctx.using(once=True, refused=Declined).step("card", bank, "card")
    except Declined:
        ctx.step("wallet", bank, "wallet")
        bank("plain")


def falls_back_and_sleeps(ctx, bank):
    try:
        ctx.step("card", bank, "card")
    except Declined:
        ctx.step("wallet", bank, "wallet")
    ctx.sleep("pause", 60)


def falls_back_inside_a_step(ctx, bank):
    ctx.step("payment", falls_back, ctx, bank)


def falls_back_to_a_child(ctx, bank):
    try:
        ctx.step("card", bank, "card")
    except Declined:
        ctx.publish("wallet")
    bank("plain")


async def falls_back_after_concurrent_steps(ctx, bank):
    try:
        await asyncio.gather(ctx.step("card", bank, "card"), ctx.step("mail", bank, "mail"))
    except Declined:
        await asyncio.gather(ctx.step("wallet", bank, "wallet"))
    await ctx.sleep("pause", 60)


def ignores_it_and_sleeps(ctx, bank):
    with suppress(Declined):
        ctx.step("card", bank, "card")
    ctx.sleep("pause", 60)
    bank("plain")


def ignores_several(ctx, bank, names=("card", "wallet")):
    for name in names:
        with suppress(Declined):
            ctx.step(name, bank, name)
    ctx.sleep("last pause", 60)
    bank("plain")


def ignores_numbered_items(ctx, bank):
    ignores_several(ctx, bank, ["mail1", "mail2"])


def loops_and_ignores_another(ctx, bank):
    with suppress(RuntimeError):
        loops(ctx, bank)
    ignores_several(ctx, bank, ["wallet"])


def does_not_catch_it(ctx, bank):
    ctx.step("card", bank, "card")


def cleans_up(ctx, bank):
    try:
        ctx.step("card", bank, "card")
    finally:
        ctx.step("mail", bank, "mail")


def cleans_up_inside_a_step(ctx, bank):
    ctx.step("payment", cleans_up, ctx, bank)


async def cleans_up_and_asks_for_a_retry(ctx, bank):
    try:
        await ctx.step("card", bank, "card")
    except Declined as error:
        await ctx.step("mail", bank, "mail")
        raise Retry from error


def sleeps_and_asks_for_a_retry(ctx, bank):
    try:
        ctx.step("card", bank, "card")
    except Declined:
        ctx.sleep("pause", 60)
        raise Retry from None


def loops(ctx, bank, name="card"):
    for number in range(3):
        with suppress(Declined):
            return ctx.step(name.format(number), bank, "card")
        ctx.sleep(f"pause {number}", 60)
    raise RuntimeError("gave up")


def loops_with_numbered_steps(ctx, bank):
    loops(ctx, bank, "card {}")


def loops_and_falls_back(ctx, bank):
    with suppress(RuntimeError):
        loops(ctx, bank)
    ctx.step("wallet", bank, "wallet")


async def fails_in_every_branch(ctx, bank):
    await asyncio.gather(*(ctx.step(name, bank, name) for name in "abcd"))


@pytest.mark.parametrize(
    ("function", "declines", "calls"),
    [
        (falls_back_and_sleeps, {}, "card wallet"),
        (falls_back, {"wallet": 1}, "card wallet wallet plain"),
        (falls_back, {"plain": 1}, "card wallet plain plain"),
        (falls_back_inside_a_step, {"plain": 1}, "card wallet plain plain"),
        (falls_back_to_a_child, {"plain": 1}, "card plain plain"),
        (falls_back_after_concurrent_steps, {}, "card mail wallet"),
        (ignores_it_and_sleeps, {"plain": 1}, "card plain plain"),
        (ignores_several, {"wallet": 1, "plain": 1}, "card wallet plain plain"),
        (ignores_numbered_items, {"mail1": 1, "mail2": 1, "plain": 1}, "mail1 mail2 plain plain"),
        (loops_and_ignores_another, {"card": 3, "wallet": 1, "plain": 1}, "card card card wallet plain plain"),
        (does_not_catch_it, {"card": 2}, "card card card"),
        (cleans_up, {"card": 2}, "card mail card card"),
        (cleans_up_inside_a_step, {"card": 2}, "card mail card card"),
        (cleans_up_and_asks_for_a_retry, {"card": 2}, "card mail card card"),
        (sleeps_and_asks_for_a_retry, {}, "card card"),
        (loops, {"card": 2}, "card " * 3),
        (loops, {"card": 8}, "card " * 9),
        (loops_with_numbered_steps, {"card": 2}, "card " * 3),
        (loops_with_numbered_steps, {"card": 4}, "card " * 5),
        (loops_and_falls_back, {"card": 3, "wallet": 1}, "card card card wallet wallet"),
        (fails_in_every_branch, dict.fromkeys("abcd", 2), "a b c d " * 3),
    ],
)
def test_a_step_that_raised_runs_again_unless_the_task_moved_on(orbit, function, declines, calls):
    orbit.create_queue("default")
    app, bank = App(client=orbit), Bank({"card": 1, **declines})

    async def coroutine(ctx):
        await function(ctx, bank)

    body = coroutine if inspect.iscoroutinefunction(function) else lambda ctx: function(ctx, bank)
    handle = app.task(name="pay", steps=True)(body).delay()
    for _ in range(7):
        orbit.run_pending(app)
        orbit.advance(600)

    assert (handle.task().state, bank.calls) == ("SUCCEEDED", calls.split())


def test_the_branch_survives_a_crash_in_its_first_step():
    bank = Bank({"card": 1})

    def crashes(method):
        if method == "wallet":
            raise Died
        bank(method)

    first = run_handler(lambda ctx, payload: falls_back(ctx, crashes), None)
    run_handler(lambda ctx, payload: falls_back(ctx, bank), None, steps=first.steps)

    assert bank.calls == ["card", "wallet", "plain"]


def two_attempts(error, read):
    """Runs a task that catches `error` and returns what it reads from it."""
    unraised = [error]

    def fail():
        raise unraised.pop()

    def handler(ctx, payload):
        with pytest.raises(type(error)) as caught:
            ctx.step("card", fail)
        found = [str(caught.value), repr(read(caught.value))]
        ctx.step("wallet", str)
        return found

    first = run_handler(handler, None)
    return first, run_handler(handler, None, steps=first.steps)


def local_class():
    class Local(Exception):
        pass

    return Local


HTTP_ERROR = OSError("402 Payment Required")
HTTP_ERROR.response = SimpleNamespace(status_code=402, url="/charges?key=secret", json=dict)


@pytest.mark.parametrize(
    ("error", "read"),
    [
        (Declined(amount=Decimal("9.90")), lambda error: error.amount),
        (KeyError("card"), type),
        (KeyError(object()), str),
        (FileNotFoundError(errno.ENOENT, "missing", "a.txt"), lambda error: (error.errno, error.filename)),
        (UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid"), str),
        (HTTP_ERROR, lambda error: error.response.status_code),
        (ExceptionGroup("both", [KeyError(1), ValueError(2)]), lambda error: error.exceptions),
        (local_class()("first"), str),
        (local_class()("second"), str),
    ],
)
def test_a_later_attempt_gets_a_copy_of_the_exception(error, read):
    first, second = two_attempts(error, read)

    assert (second.error, second.result) == (None, first.result)
    assert "secret" not in repr(first.steps)


@pytest.mark.parametrize("error", [KeyError("card"), ExceptionGroup("both", [KeyError(1), ValueError(2)])])
def test_a_masked_log_of_an_exception_does_not_change_the_class_of_its_copy(error):
    masked_exc_info(error, lambda text: "***")

    assert type(rebuilt(record_of(error), "step")) is type(error)


def test_a_task_that_needs_more_than_the_copy_fails_and_keeps_its_branch():
    first, second = two_attempts(HTTP_ERROR, lambda error: error.response.json())

    assert (first.error, second.error.code, second.steps) == (None, "STEP_CHANGED", first.steps)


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
        method = ctx.using(once=True).step("card", charge, "card") or ctx.using(once=True).step(
            "wallet", charge, "wallet"
        )
        ctx.sleep("cool off", 60)
        return method

    handle = pay.delay()
    orbit.run_pending(app)
    orbit.advance(61)
    orbit.run_pending(app)

    assert (handle.get(0), charged) == ("wallet", ["wallet"])


def test_the_exception_that_leaves_a_once_step_unknown_is_logged(caplog):
    def charge(ctx, payload):
        ctx.using(once=True).step("card", Bank({"card": 1}), "card")

    run_handler(charge, {}, steps={})

    assert "Declined: declined 1" in caplog.text
