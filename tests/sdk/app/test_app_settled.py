"""`on_settled` and `on_failure` of App tasks, and a direct handle's signal and progress, without Django."""

import threading
from collections.abc import Iterator
from contextlib import suppress
from decimal import Decimal
from typing import Any
from unittest import mock

import pytest

from orbit_sdk import AlreadyExists, App, ConfigError, Context, Unavailable, Unknown
from orbit_sdk.app.follow_ups import AppFollowUps
from orbit_sdk.tasks import endings
from orbit_sdk.tasks.endings import CHECK_SECONDS
from orbit_sdk.testing import InMemoryOrbit, orbit_in_memory
from tests.support.sdk.outages import outage_after_reads


@pytest.fixture
def orbit() -> Iterator[InMemoryOrbit]:
    with orbit_in_memory() as orbit:
        yield orbit


def shop(calls: list[Any]) -> App:
    app = App()

    @app.task(name="charge", on_settled="record")
    def charge(amount: Decimal) -> None:
        raise Unknown("the bank did not answer")

    @app.task(name="record")
    def record(amount: Decimal, outcome: str, result: Any = None) -> None:
        calls.append((amount, outcome, result))

    return app


def charge_and_settle(orbit: InMemoryOrbit, app: App, amount: str) -> None:
    handle = app.tasks["charge@v1"].delay(Decimal(amount))
    orbit.run_pending(app.handlers)
    orbit.reconcile_task(handle.id, handle.task().revision, "SUCCEEDED", "The bank confirmed it.", result="ch_1")


def test_several_workers_submit_the_follower_once(orbit: InMemoryOrbit) -> None:
    calls: list[Any] = []
    app = shop(calls)
    charge_and_settle(orbit, app, "0.10")

    with mock.patch("orbit_sdk.tasks.endings.confirm"):  # Both workers get the ending.
        assert [AppFollowUps(app, orbit).run_once() for _ in range(2)] == [1, 1]
    orbit.run_pending(app.handlers)

    assert calls == [(Decimal("0.10"), "SUCCEEDED", "ch_1")]


def test_a_new_worker_gets_only_the_new_settlements_and_stores_no_position(orbit: InMemoryOrbit) -> None:
    calls: list[Any] = []
    app, stopping = shop(calls), mock.Mock(wait=mock.Mock(side_effect=[False, False, True]))
    charge_and_settle(orbit, app, "1")
    AppFollowUps(app, app.client).run(stopping)
    charge_and_settle(orbit, app, "2")

    assert AppFollowUps(app, orbit).run_once() == 1
    orbit.run_pending(app.handlers)
    assert [amount for amount, *_ in calls] == [1, 2]
    assert [call.args[0] for call in stopping.wait.call_args_list] == [0, 0, CHECK_SECONDS]
    assert {task.handler for task in orbit.list_tasks()} == {"charge", "record"}


def test_a_worker_leaves_the_settlement_of_another_version_to_a_worker_that_has_it(orbit: InMemoryOrbit) -> None:
    calls: list[Any] = []
    old, new = shop(calls), App()
    new.task(name="charge", version="v2", on_settled=new.task(name="note")(lambda outcome: None))(lambda: None)
    charge_and_settle(orbit, old, "1")
    watcher = AppFollowUps(new, orbit)

    assert [watcher.run_once(), watcher.run_once()] == [1, 0]
    orbit.run_pending(old)
    assert [amount for amount, *_ in calls] == [1]


def test_each_way_to_end_without_success_causes_one_call_of_on_failure(orbit: InMemoryOrbit) -> None:
    app, calls = App(), []

    @app.task(name="failed")
    def failed(amount: Decimal, state: str, error: Any, result_id: str) -> None:
        calls.append((amount, state, error and error["code"], result_id))

    @app.task(name="charge", on_failure=failed, tags=["shop"], sensitive=True)
    def charge(amount: Decimal) -> None:
        assert amount != 1

    handles = [charge.delay(Decimal(amount)) for amount in "123"]
    handles[1].cancel()
    for _ in range(2):
        orbit.run_pending(app)

    assert sorted(calls) == [(1, "FAILED", "AssertionError", handles[0].id), (2, "CANCELED", None, handles[1].id)]
    followers = [orbit.get_task(task.task_id) for task in orbit.list_tasks(handler="failed")]
    assert [(list(task.tags), task.sensitive) for task in followers] == [(["shop"], True)] * 2


def test_a_worker_watches_for_failures_before_it_runs_a_task(orbit: InMemoryOrbit) -> None:
    app = App()
    app.task(name="charge", aliases=["bill"], on_failure=app.task(name="failed")(lambda: None))(lambda: None)

    app.worker()

    assert orbit.store.watched_handlers == {"charge", "bill"}


@pytest.mark.usefixtures("orbit")
@pytest.mark.parametrize("option", ["on_failure", "on_settled"])
def test_a_follower_that_does_not_exist_is_an_error(option: str) -> None:
    app = App()
    app.task(name="charge", **{option: "missing"})(lambda: None)

    with pytest.raises(ConfigError, match=option):
        AppFollowUps(app, app.client)


def test_a_direct_handle_signals_and_reads_progress(orbit: InMemoryOrbit) -> None:
    app = App()

    @app.task(name="approve", steps=True)
    def approve(ctx: Context) -> Any:
        ctx.progress(40, "waiting")
        return ctx.wait_for("approved")

    handle = approve.delay()
    assert handle.progress is None
    orbit.run_pending(app)
    assert handle.progress == (40, "waiting")

    for _ in range(2):
        handle.signal("approved", "ada")
    with pytest.raises(AlreadyExists):
        handle.signal("approved", "bob")
    orbit.run_pending(app)
    assert handle.get(0) == "ada"


def test_a_repeated_signal_may_have_its_keys_in_another_order(orbit: InMemoryOrbit) -> None:
    app = App()

    @app.task(name="approve", steps=True)
    def approve(ctx: Context) -> Any:
        return ctx.wait_for("approved")

    handle = approve.delay()
    handle.signal("approved", {"by": "ada", "at": 9})

    handle.signal("approved", {"at": 9, "by": "ada"})

    orbit.run_pending(app)
    assert list(handle.get(0)) == ["by", "at"]


@pytest.mark.parametrize(
    ("original", "follower", "problem"),
    [
        (lambda ctx, amount: 0, lambda amount, outcome, result: 0, None),
        (lambda amount, note="": 0, lambda amount, note, outcome: 0, None),
        (lambda *amounts: 0, lambda *amounts, outcome: 0, None),
        (lambda amount, note="", urgent=False: 0, lambda amount, note, outcome: 0, None),
        (lambda amount: 0, lambda amount: 0, "record(amount) cannot take the arguments of charge(amount)"),
        (lambda *amounts: 0, lambda *amounts: 0, "record(*amounts)"),
        (lambda amount: 0, lambda amount, currency, outcome: 0, "record(amount, currency, outcome)"),
    ],
)
@pytest.mark.usefixtures("orbit")
def test_a_worker_warns_about_a_follower_that_cannot_take_the_arguments(original, follower, problem, caplog):
    app, stopped = App(), threading.Event()
    app.task(name="charge", on_settled="record")(original)
    app.task(name="record")(follower)
    stopped.set()

    AppFollowUps(app, app.client).run(stopped)

    assert [problem in message for message in caplog.messages] == ([] if problem is None else [True])


def test_a_backlog_is_followed_up_although_outages_interrupt_every_round(orbit: InMemoryOrbit) -> None:
    calls: list[Any] = []
    app = shop(calls)
    for amount in range(30):
        charge_and_settle(orbit, app, str(amount))

    for _ in range(5):
        with outage_after_reads(endings, 12), suppress(Unavailable):
            AppFollowUps(app, orbit).run_once()
    orbit.run_pending(app.handlers)

    assert sorted(amount for amount, _, _ in calls) == list(range(30))
