"""The arguments and results of App tasks keep their types, or are refused at the call."""

from datetime import UTC, datetime
from decimal import Decimal
from enum import IntEnum, StrEnum
from typing import Any, NamedTuple
from uuid import uuid4

import pytest

from orbit_sdk import App, Config, Context, InvalidRequest, chain, group
from orbit_sdk.testing import InMemoryOrbit


class Color(StrEnum):
    RED = "red"


class Size(IntEnum):
    LARGE = 3


class Point(NamedTuple):
    x: int
    color: Color


@pytest.fixture
def orbit() -> InMemoryOrbit:
    return InMemoryOrbit(queues=["default"])


@pytest.fixture
def app(orbit: InMemoryOrbit) -> App:
    return App(Config(), client=orbit)


def test_numbers_keep_their_types_in_tasks_and_flows(app: App, orbit: InMemoryOrbit) -> None:
    numbers = [*map(Decimal, ["19.99", "1.10", "5", "-0", "1E+3", "1E-7"]), 0.1, 5.0, 1e22, 5, 10**40, True]

    @app.task(name="echo")
    async def echo(value: Any) -> Any:
        return value

    handles = [echo.delay(numbers), chain(echo.s(numbers), chain(echo.s(), echo.s())).delay()]
    orbit.run_pending(app)

    assert [repr(handle.get(0)) for handle in handles] == [repr(numbers)] * 2


def test_annotations_restore_tuples_and_enums(app: App, orbit: InMemoryOrbit) -> None:
    @app.task(name="describe")
    def describe(pair: tuple[int, Size], *points: Point, sizes: dict[Color, list[Size]] | None) -> tuple[str, Color]:
        return repr((pair, points, sizes)), Color.RED

    pair, point, sizes = (1, Size.LARGE), Point(1, Color.RED), {Color.RED: [Size.LARGE]}
    alone, in_flow = describe.delay(pair, point, sizes=sizes), group(describe.s(pair, point, sizes=sizes)).delay()
    orbit.run_pending(app)

    assert repr(alone.get(0)) == repr(in_flow.get(0)[0]) == repr(describe(pair, point, sizes=sizes))


def test_values_that_json_cannot_hold_are_refused_at_the_call(app: App, orbit: InMemoryOrbit) -> None:
    echo = app.task(name="echo")(lambda value: value)
    circular: list[Any] = []
    circular.append(circular)

    for value in [{1}, {1: "a"}, b"a", datetime.now(UTC), uuid4(), float("nan"), Decimal("NaN"), Config(), circular]:
        with pytest.raises(InvalidRequest):
            echo.delay(value)
        with pytest.raises(InvalidRequest):
            chain(echo.s(value)).delay()

    assert not list(orbit.list_tasks())


def test_the_numbers_of_a_signal_are_numbers_in_memory(app: App, orbit: InMemoryOrbit) -> None:
    @app.task(name="wait", steps=True)
    def wait(ctx: Context) -> str:
        return repr(ctx.wait_for("go"))

    handle = wait.delay()
    orbit.signal_task("k", handle.task_id, "go", [5, 0.5])
    orbit.run_pending(app)

    assert handle.get(0) == "[5, 0.5]"
