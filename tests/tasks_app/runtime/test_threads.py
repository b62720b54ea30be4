"""Bounded pools: threads, queue, saturation, taking back, closing."""

import asyncio
import threading
from collections.abc import Iterator
from unittest import mock

import pytest
from django.db import DatabaseError

from tasks_app.runtime.overload import Load, Use
from tasks_app.runtime.threads import BoundedPool, PoolSaturated
from tests.support.waiting import DEFAULT_TIMEOUT_SECONDS, eventually

pytestmark = pytest.mark.usefixtures("no_database")


@pytest.fixture
def gate() -> Iterator[threading.Event]:
    """Work that waits for it ends when it is set, at the latest with the test."""
    opened = threading.Event()
    yield opened
    opened.set()


def test_transaction_runs_in_a_thread_and_gives_its_result() -> None:
    pool = BoundedPool("p", threads=2, waiting_max=1)
    names = [pool.submit(lambda: threading.current_thread().name).result(DEFAULT_TIMEOUT_SECONDS) for _ in range(3)]
    assert set(names) <= {"p-0", "p-1"}


def test_a_transaction_error_reaches_the_caller_and_the_thread_continues() -> None:
    pool = BoundedPool("p", threads=1, waiting_max=1)
    with pytest.raises(ZeroDivisionError):
        pool.submit(lambda: 1 // 0).result(DEFAULT_TIMEOUT_SECONDS)
    assert pool.submit(lambda: "still here").result(DEFAULT_TIMEOUT_SECONDS) == "still here"


def test_the_thread_continues_if_its_connection_cannot_be_closed_after_an_error() -> None:
    pool = BoundedPool("p", threads=1, waiting_max=1)
    with mock.patch("tasks_app.runtime.threads.close_old_connections", side_effect=[None, DatabaseError, None]):
        with pytest.raises(ZeroDivisionError):
            pool.submit(lambda: 1 // 0).result(DEFAULT_TIMEOUT_SECONDS)
        assert pool.submit(lambda: "still here").result(DEFAULT_TIMEOUT_SECONDS) == "still here"


def test_no_more_transactions_run_at_once_than_there_are_threads(gate: threading.Event) -> None:
    pool = BoundedPool("p", threads=2, waiting_max=10)
    running: list[int] = []
    for number in range(6):
        pool.submit(lambda number=number: (running.append(number), gate.wait(10)))  # type: ignore[misc]
    eventually(lambda: len(running) == 2)
    assert pool.stats().running == 2
    assert pool.stats().waiting == 4
    assert not pool.is_idle_for()


def test_full_queue_refuses_instead_of_growing(gate: threading.Event) -> None:
    pool = BoundedPool("p", threads=1, waiting_max=2)
    for _ in range(3):
        pool.submit(lambda: gate.wait(10))
    with pytest.raises(PoolSaturated):
        pool.submit(lambda: None)
    eventually(lambda: pool.stats().saturation == 2.0)


def test_saturation_grows_from_0_over_1_to_2(gate: threading.Event) -> None:
    pool = BoundedPool("p", threads=2, waiting_max=2)
    assert pool.stats().saturation == 0
    seen = []
    for _ in range(4):
        pool.submit(lambda: gate.wait(10))
        eventually(lambda: pool.stats().waiting == max(0, pool.stats().running + pool.stats().waiting - 2))
        seen.append(pool.stats().saturation)
    assert seen == [0.5, 1.0, 1.5, 2.0]


def test_cancelled_transaction_that_waits_gives_its_place_to_another(gate: threading.Event) -> None:
    pool = BoundedPool("p", threads=1, waiting_max=1)
    pool.submit(lambda: gate.wait(10))
    ran: list[str] = []
    waiting = pool.submit(lambda: ran.append("first"))
    assert waiting.cancel()
    second = pool.submit(lambda: ran.append("second"))
    gate.set()
    second.result(DEFAULT_TIMEOUT_SECONDS)
    assert ran == ["second"]


async def test_cancelled_await_does_not_interrupt_a_transaction_that_runs(gate: threading.Event) -> None:
    """A unit that runs ends whole; only its result is dropped."""
    pool = BoundedPool("p", threads=1, waiting_max=1)
    began, ended = threading.Event(), threading.Event()

    def work() -> None:
        began.set()
        gate.wait(10)
        ended.set()

    task = asyncio.create_task(pool.run(work))
    await asyncio.to_thread(began.wait, 10)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    gate.set()
    assert await asyncio.to_thread(ended.wait, 10)


def test_closed_pool_ends_what_it_took_and_takes_nothing_more(gate: threading.Event) -> None:
    pool = BoundedPool("p", threads=1, waiting_max=5)
    results = [pool.submit(lambda: gate.wait(10)), pool.submit(lambda: True)]
    gate.set()
    assert pool.close(wait_seconds=10)
    assert [result.result(1) for result in results] == [True, True]
    with pytest.raises(PoolSaturated):
        pool.submit(lambda: None)


def test_closing_does_not_wait_for_a_transaction_that_hangs(gate: threading.Event) -> None:
    pool = BoundedPool("p", threads=1, waiting_max=5)
    pool.submit(lambda: gate.wait(30))
    assert not pool.close(wait_seconds=0.05)


@pytest.mark.parametrize(("use", "threads"), [(Use.REQUESTS, 2), (Use.RUNNING_TASKS, 6)])
def test_a_throttled_caller_has_fewer_threads_for_requests_only(gate: threading.Event, use, threads):
    load = Load(throttled=frozenset({"a"}))
    pool = BoundedPool("p", threads=8, waiting_max=20, billed_as=use, load=load)
    units = [pool.submit(lambda: gate.wait(30), key="a") for _ in range(10)]
    assert pool.stats().running == threads
    gate.set()
    assert all(unit.result(10) for unit in units)
    eventually(lambda: ("a", use) in [one[:2] for one in list(load.processor_times)])


def test_transactions_of_one_key_that_hang_leave_a_thread_to_others(gate: threading.Event) -> None:
    pool = BoundedPool("p", threads=4, waiting_max=20)
    for _ in range(10):
        pool.submit(lambda: gate.wait(30), key="a")
    assert pool.submit(lambda: "done", key="b").result(10) == "done"
    assert pool.submit(lambda: "done").result(10) == "done"  # the node's own work
    assert pool.stats().running == 3
    assert (pool.is_idle_for("a"), pool.is_idle_for("b")) == (False, True)


def test_flood_of_one_key_is_refused_while_others_find_a_place(gate: threading.Event) -> None:
    pool = BoundedPool("p", threads=1, waiting_max=19)
    with pytest.raises(PoolSaturated):
        for _ in range(20):
            pool.submit(lambda: gate.wait(30), key="a")
    assert pool.stats().waiting == 14
    other = pool.submit(lambda: "done", key="b")
    gate.set()
    assert other.result(10) == "done"


def test_keys_take_turns_however_much_each_has_waiting(gate: threading.Event) -> None:
    pool = BoundedPool("p", threads=1, waiting_max=40)
    pool.submit(lambda: gate.wait(30), key="a")
    ran: list[str] = []
    units = [pool.submit(lambda key=key: ran.append(key), key=key) for key in "aaaabbc"]  # type: ignore[misc]
    gate.set()
    for unit in units:
        unit.result(10)
    assert "".join(ran) == "abcabaa"


def test_closed_pool_also_ends_what_waited_for_its_share(gate: threading.Event) -> None:
    pool = BoundedPool("p", threads=4, waiting_max=20)
    units = [pool.submit(lambda: gate.wait(30), key="a") for _ in range(10)]
    closing = threading.Thread(target=lambda: pool.close(wait_seconds=30))
    closing.start()
    gate.set()
    closing.join(30)
    assert all(unit.result(0) for unit in units)
