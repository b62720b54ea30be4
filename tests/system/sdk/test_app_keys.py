"""Fairness keys and debounce of App tasks, children and flows, on a real node with a real worker."""

from typing import Any

import pytest

from orbit_sdk import App, ConfigError, Context, Debounce, InvalidRequest, WaitTimeout, chain, chord, group
from orbit_sdk.app import TaskCanceled, TaskHandle, TaskSuperseded
from tests.support.sdk.real_app import SECONDS, app

__all__ = ["app"]
HOUR = 3600


def keys_below(app: App, task_id: str) -> list[str | None]:
    """The fairness keys of a task and its descendants, depth first, in the order of submission."""
    children = reversed(list(app.client.list_tasks(parent_task_id=task_id)))
    below = [key for child in children for key in keys_below(app, child.task_id)]
    return [app.client.get_task(task_id).fairness_key, *below]


def test_only_the_last_call_runs_and_the_others_name_their_successor(app: App) -> None:
    @app.task(name="index", debounce=Debounce(lambda doc, version: doc, HOUR))
    def index(doc: str, version: int) -> int:
        return version

    app.ensure_queues()
    first, other, second = index.enqueue_many([(("a", 1), {}), (("b", 1), {}), (("a", 2), {})])
    last = index.apply_async(("a", 3), debounce=Debounce("a", 0.001))

    with app.worker():
        assert last.get(SECONDS) == 3
    for handle, successor in ((first, second), (second, last)):
        with pytest.raises(TaskCanceled, match=f"was superseded by task {successor.task_id}") as raised:
            handle.get(SECONDS)
        assert isinstance(raised.value, TaskSuperseded) and raised.value.superseded_by == successor.task_id
    assert other.state == "SCHEDULED"


def test_a_paused_key_is_the_reason_for_a_timeout(app: App) -> None:
    echo = app.task(name="echo", fairness_key=str)(lambda customer: customer)
    app.ensure_queues()
    app.client.set_queue_key(echo.queue, "late", paused=True)
    held, free = echo.delay("late"), echo.delay("paid")

    with app.worker():
        assert free.get(SECONDS) == "paid"
        with pytest.raises(WaitTimeout, match="KEY_PAUSED"):
            held.get(0)
        app.client.set_queue_key(echo.queue, "late")
        assert held.get(SECONDS) == "late"


def test_a_child_inherits_the_key_unless_its_task_or_the_call_names_one(app: App) -> None:
    plain = app.task(name="plain")(lambda: None)
    keyed = app.task(name="keyed", fairness_key=str)(lambda customer: None)

    @app.task(name="parent", steps=True, fairness_key="parent")
    def parent(ctx: Context) -> None:
        ctx.gather([ctx.child(plain), ctx.child(keyed, ("task",)), ctx.child(keyed, ("task",), fairness_key="call")])

    app.ensure_queues()
    with app.worker():
        handle = parent.delay()
        handle.get(SECONDS)

    assert keys_below(app, handle.task_id) == ["parent", "parent", "task", "call"]


def test_published_children_are_debounced_and_gathered_ones_are_not(app: App) -> None:
    echo = app.task(name="echo", debounce=Debounce("all", HOUR))(lambda value: value)

    @app.task(name="parent", steps=True)
    def parent(ctx: Context) -> Any:
        with pytest.raises(InvalidRequest, match=r"children\[0\].debounce"):
            ctx.gather([ctx.child(echo, (0,), debounce=Debounce("own", 1))])
        results = ctx.gather([ctx.child(echo, (1,)), ctx.child(echo, (2,))])
        return results, [ctx.publish(echo, (value,)).task_id for value in (3, 4)]

    app.ensure_queues()
    with app.worker():
        results, (replaced, last) = parent.delay().get(SECONDS)

    assert results == [1, 2]
    assert app.client.wait_task(replaced, timeout=SECONDS).superseded_by == last


def test_a_flow_has_the_key_that_it_is_given_or_that_its_parts_share(app: App) -> None:
    echo = app.task(name="echo", fairness_key=str, debounce=Debounce("all", HOUR))(lambda customer: customer)
    app.ensure_queues()
    handles: list[TaskHandle[Any]] = [
        chord([echo.s("a")], echo.si("a")).delay(),
        group(echo.s("a"), echo.s("b")).delay(),
        chain(echo.s("a"), group(echo.s())).apply_async(fairness_key="flow"),
    ]

    with app.worker():
        assert [handle.get(SECONDS) for handle in handles] == ["a", ["a", "b"], ["a"]]

    assert [keys_below(app, handle.task_id) for handle in handles] == [["a"] * 3, [None, "a", "b"], ["flow"] * 4]
    with pytest.raises(ConfigError, match="fairness_key function needs all arguments"):
        chain(echo.s("a"), echo.s()).delay()


def test_a_flow_is_debounced_as_a_whole(app: App) -> None:
    echo = app.task(name="echo")(lambda value: value)
    app.ensure_queues()

    first, last = (chain(echo.s(value)).apply_async(debounce=Debounce("k", HOUR)) for value in (1, 2))

    assert first.task().superseded_by == last.task_id
