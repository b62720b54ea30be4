"""Annotations may name what only a type checker imports, without quotes."""

from typing import TYPE_CHECKING, NamedTuple

from orbit_sdk import App, Config
from orbit_sdk.contrib.django import task
from orbit_sdk.testing import InMemoryOrbit
from orbit_sdk.worker.handling.handlers import Handlers

if TYPE_CHECKING:
    from decimal import Decimal

    from orbit_sdk import Context


class Line(NamedTuple):
    price: Decimal
    size: tuple[int, int]


def total(context: Context, price: Decimal | None = None) -> Decimal:
    return price


def test_an_app_task_and_its_step_run_and_keep_the_types_that_can_be_resolved():
    orbit = InMemoryOrbit(queues=["default"])
    app = App(Config(), client=orbit)

    def describe(line: Line, discount: Decimal | None) -> Decimal:
        return repr(line)

    @app.task(name="order", steps=True)
    def order(ctx: Context, line: Line, discount: Decimal | None = None) -> list[Decimal]:
        return [ctx.step("describe", describe, line, discount)]

    handle = order.delay(Line(5, (1, 2)))
    orbit.run_pending(app)

    assert handle.get(0) == ["Line(price=5, size=(1, 2))"]


def test_a_django_task_can_have_a_context_and_a_schedule(settings):
    settings.TASKS = {"default": {"BACKEND": "django.tasks.backends.immediate.ImmediateBackend"}}

    scheduled = task(takes_context=True, schedule="0 3 * * *")(total)

    assert scheduled.enqueue(5).return_value == 5


def test_a_handler_is_registered():
    def handle(ctx: Context, payload: int) -> Decimal:
        return payload

    handlers = Handlers()
    handlers.add(handle, name="handle", version="v1")

    assert len(handlers) == 1
