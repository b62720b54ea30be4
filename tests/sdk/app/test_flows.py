"""Actions on a flow apply to its parts, and parts are sent like single tasks."""

from typing import Any

import pytest

from orbit_sdk import App, Config, Fail, QueueConfig, chain, chord, group
from orbit_sdk.app import TaskFailed
from orbit_sdk.testing import InMemoryOrbit
from orbit_sdk.worker.handling.handlers import Handlers


@pytest.fixture
def orbit() -> InMemoryOrbit:
    return InMemoryOrbit(queues=["default", "bulk"], policy="STRICT")


@pytest.fixture
def app(orbit: InMemoryOrbit) -> App:
    return App(Config(queues={"bulk": QueueConfig(default_priority=-4)}, default_priority=2), client=orbit)


@pytest.fixture
def add(app: App) -> Any:
    return app.task(name="add")(lambda one, two=0: one + two)


def test_cancel_reaches_the_parts_of_nested_flows(orbit: InMemoryOrbit, add: Any) -> None:
    handle = group(add.s(1), chain(add.s(1), add.s(2))).delay()
    orbit.run_pending(Handlers())  # only the flows themselves

    handle.cancel()

    assert [task.state for task in orbit.list_tasks()] == ["CANCELED"] * 4


def test_the_deadline_applies_to_the_parts(orbit: InMemoryOrbit, add: Any) -> None:
    group(add.s(1), chain(add.s(1), add.s(2))).apply_async(expires_in=600)
    orbit.run_pending(Handlers())

    orbit.advance(700)

    assert [task.state for task in orbit.list_tasks()] == ["EXPIRED"] * 4


@pytest.mark.parametrize(
    ("priority", "expected"),
    [(None, {"orbit.flow": 2, "add": 2, "bulk": -4}), (7, {"orbit.flow": 7, "add": 7, "bulk": 7})],
)
def test_parts_get_the_priority_of_the_call_or_their_own(
    app: App, orbit: InMemoryOrbit, add: Any, priority: int | None, expected: dict[str, int]
) -> None:
    bulk = app.task(name="bulk", queue="bulk")(lambda: None)
    group(add.s(1), bulk.s()).delay(priority=priority)
    orbit.run_pending(app)

    assert {task.handler: task.priority for task in orbit.list_tasks()} == expected


def test_wrong_arguments_of_a_part_are_refused_at_the_call(orbit: InMemoryOrbit, add: Any) -> None:
    for flow in [group(add.s()), chain(add.s(1), group(add.s(1, 2))), chord([add.s(1)], add.si())]:
        with pytest.raises(TypeError, match="add: "):
            flow.delay()

    assert not list(orbit.list_tasks())


def test_get_raises_the_error_of_the_part(app: App, orbit: InMemoryOrbit, add: Any) -> None:
    @app.task(name="refuse")
    def refuse(number: int) -> None:
        raise Fail("SOLD_OUT", "nothing is left")

    handle = chain(add.s(1), group(refuse.s())).delay()
    orbit.run_pending(app)

    with pytest.raises(TaskFailed) as raised:
        handle.get(0)
    assert (raised.value.code, raised.value.message) == ("SOLD_OUT", "nothing is left")
