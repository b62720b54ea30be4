"""The options of a step, given with `using()` or among the function's keyword arguments."""

import pytest

from orbit_sdk import App, Done, Unknown
from orbit_sdk.testing import InMemoryOrbit, run_handler

KEYWORDS = {"once": 1, "refused": 2, "atomic": 3, "reconcile": 4, "reconcile_after": 5, "name": 6, "function": 7}


def time_out(**given):
    raise Unknown


def find(**given):
    return Done(given)


def pay(ctx):
    return ctx.using(once=True, reconcile=find).step("pay", time_out, **KEYWORDS)


async def pay_in_coroutine(ctx):
    return await pay(ctx)


@pytest.mark.parametrize("function", [pay, pay_in_coroutine])
def test_using_keeps_options_and_arguments_apart(function):
    orbit = InMemoryOrbit(queues=["default"])
    app = App(client=orbit)
    handle = app.task(steps=True)(function).delay()

    orbit.run_pending(app)

    assert handle.task().result == KEYWORDS


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"onec": True}, "onec"),
        ({"refused": KeyError}, "refused needs once=True"),
        ({"reconcile": find}, "reconcile needs once=True"),
        ({"once": True, "reconcile": print}, "reconcile must be a function at the top level"),
        ({"once": True, "reconcile_after": 5}, "reconcile_after needs reconcile"),
    ],
)
def test_using_refuses_an_option_that_would_have_no_effect(options, message):
    run = run_handler(lambda ctx, payload: ctx.using(**options).step("pay", time_out), None)

    assert (run.outcome, message in run.error.message) == ("FAILED", True)


def test_a_function_with_kwargs_receives_its_own_reconcile_with_a_warning(caplog):
    def own(**given):
        return given["reconcile"](given["reconcile_after"])

    run = run_handler(lambda ctx, payload: ctx.step("pay", own, once=True, reconcile=abs, reconcile_after=-2), None)

    assert (run.outcome, run.result) == ("SUCCEEDED", 2)
    assert "'pay' runs without the option reconcile" in caplog.text


@pytest.mark.parametrize("keyword", [{"atomic": True}, {"reconcile": print}, {"reconcile": "shop.find"}])
def test_a_keyword_that_the_function_takes_for_itself_is_reported(keyword, caplog):
    def own(atomic=None, reconcile=None):
        return bool(atomic or reconcile)

    assert run_handler(lambda ctx, payload: ctx.using().step("s", own, **keyword), None).result is True
    assert "using(" not in caplog.text
    assert run_handler(lambda ctx, payload: ctx.step("s", own, **keyword), None).result is True
    assert "using(" in caplog.text
