"""The options of a step, and keyword arguments that have their names."""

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


@pytest.mark.parametrize(
    "keyword",
    [{"once": True}, {"once": False}, {"refused": ()}, {"atomic": True}, {"reconcile": find}, {"reconcile_after": 5}],
)
@pytest.mark.parametrize("function", [dict, lambda: 1, lambda once=0, refused=0, atomic=0, reconcile=0, **more: 1])
def test_step_refuses_an_option_of_using_whatever_its_function_accepts(keyword, function):
    run = run_handler(lambda ctx, payload: ctx.step("s", function, **keyword), None)

    assert (run.outcome, run.steps) == ("FAILED", {})
    assert f"write using({next(iter(keyword))}=...).step(...)" in run.error.message
