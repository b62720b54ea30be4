"""A task's local variables are freed when it ends, without a garbage collection."""

import gc
import sys
import weakref
from collections.abc import Iterator
from contextlib import suppress

import pytest
from django.test import override_settings

from orbit_sdk import App, Config, Fail, Retry, Unknown
from orbit_sdk.contrib.django import task
from orbit_sdk.testing import orbit_in_memory, run_handler

pytestmark = pytest.mark.django_db
ERRORS = {"error": ValueError, "fail": Fail, "retry": Retry, "unknown": Unknown, "exit": SystemExit}
made: list[weakref.ref] = []


class Data:
    def __init__(self) -> None:
        made.append(weakref.ref(self))


def throw(ending: str = "error") -> None:
    _data = Data()
    assert sys._getframe().f_locals  # An error report reads them, which makes a copy.
    raise ERRORS[ending]("NO")


def end(ctx, ending):
    if ending in ERRORS:
        throw(ending)
    return ctx.sleep("nap", 60) if ending == "wait" else ctx.using(once=ending == "once").step("step", throw)


def plain(context, ending):
    _data = Data()
    with suppress(ValueError if ending == "caught" else ()):
        end(context, ending)


async def coroutine(context, ending):
    _data = Data()
    with suppress(ValueError if ending == "caught" else ()):
        await end(context, ending)


@pytest.fixture(autouse=True)
def without_collections() -> Iterator[None]:
    made.clear()
    gc.disable()
    yield
    gc.enable()


@pytest.mark.parametrize("ending", [*ERRORS, "wait", "step", "once", "caught"])
@pytest.mark.parametrize("function", [plain, coroutine])
@pytest.mark.parametrize("kind", ["django", "app", "handler"])
def test_local_variables_end_with_the_attempt(kind, function, ending) -> None:
    backends = {"memory": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend"}}
    with orbit_in_memory() as orbit, override_settings(TASKS=backends):
        if kind == "django":
            task(function, backend="memory", takes_context=True, steps=True).enqueue(ending)
            orbit.run_pending(limit=1)
        elif kind == "app":
            app = App(Config())
            app.task(takes_context=True, steps=True)(function).delay(ending)
            orbit.run_pending(app, limit=1)
        else:
            run_handler(function, ending)

    assert made and not any(reference() for reference in made)


def test_a_generator_that_passed_on_the_exception_keeps_running() -> None:
    def reader() -> Iterator[object]:
        try:
            throw()
        except ValueError as error:
            yield error
        yield "alive"

    def handle(ctx, payload) -> None:
        raise next(shared)

    shared = reader()
    run_handler(handle, None)

    assert next(shared) == "alive"
