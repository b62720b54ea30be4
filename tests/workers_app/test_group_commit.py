"""Gathering: what queued while a unit ran shares the next one."""

import asyncio
import threading
from collections.abc import Iterator, Sequence

import pytest

from tasks_app.runtime.overload import Load
from tasks_app.runtime.threads import BoundedPool
from workers_app.connections.group_commit import Batcher, in_thread

pytestmark = pytest.mark.usefixtures("no_database")


class Unit:
    """Answers each item with its double; notes what was asked together; can be held up, or fail on an item."""

    def __init__(self) -> None:
        self.batches: list[list[int]] = []
        self.gate = threading.Event()
        self.gate.set()
        self.held = threading.Semaphore(0)
        self.poison: int | None = None

    def __call__(self, items: Sequence[int]) -> Sequence[int]:
        self.batches.append(list(items))
        self.held.release()
        self.gate.wait(10)
        if self.poison in items:
            raise ValueError("poisoned")
        return [item * 2 for item in items]


@pytest.fixture
def unit() -> Iterator[Unit]:
    made = Unit()
    yield made
    made.gate.set()


def gatherer(unit: Unit, *, threads: int = 2, **options: object) -> Batcher[int, int]:
    pool = BoundedPool("g", threads=threads, waiting_max=100)
    settings: dict = {"items_max": 10, "requests_max": 100, "wait_seconds": 60.0, **options}
    return Batcher(in_thread(unit), pools=[pool], **settings)


async def begun(lane: Batcher[int, int], unit: Unit, items: list[int], key: str = "a") -> asyncio.Task[Sequence[int]]:
    """A request whose unit has begun, and is held up until the gate opens."""
    unit.gate.clear()
    request = asyncio.create_task(lane.run(items, key=key))
    await asyncio.to_thread(unit.held.acquire)
    return request


async def queued_behind_one(lane: Batcher[int, int], unit: Unit, *requests: list[int]) -> list[object]:
    """The answers, or errors, of requests that arrive while the unit of item 1 runs."""
    first = await begun(lane, unit, [1])
    others = [asyncio.create_task(lane.run(items, key="a")) for items in requests]
    await asyncio.sleep(0)
    unit.gate.set()
    assert await first == [2]
    return await asyncio.gather(*others, return_exceptions=True)


async def test_idle_lane_serves_a_request_at_once_and_alone(unit: Unit) -> None:
    lane = gatherer(unit)
    assert await lane.run([1, 2], key="a") == [2, 4]
    assert await lane.run([3], key="a") == [6]
    assert unit.batches == [[1, 2], [3]]


async def test_requests_that_arrive_together_share_the_first_transaction(unit: Unit) -> None:
    lane = gatherer(unit)
    assert await asyncio.gather(lane.run([1], key="a"), lane.run([2], key="a")) == [[2], [4]]
    assert unit.batches == [[1, 2]]


async def test_what_queues_while_a_transaction_runs_is_served_together(unit: Unit) -> None:
    assert await queued_behind_one(gatherer(unit), unit, [10, 11], [20, 21], [30, 31]) == [[20, 22], [40, 42], [60, 62]]
    assert unit.batches == [[1], [10, 11, 20, 21, 30, 31]]


async def test_transaction_takes_whole_requests_up_to_its_size(unit: Unit) -> None:
    """A request that is larger than a unit is still one."""
    assert await queued_behind_one(gatherer(unit, items_max=4), unit, [2] * 3, [3] * 3, [4] * 6) == [
        [4] * 3,
        [6] * 3,
        [8] * 6,
    ]
    assert unit.batches == [[1], [2, 2, 2], [3, 3, 3], [4] * 6]


async def test_a_slow_transaction_delays_the_next_by_at_most_the_wait_time(unit: Unit) -> None:
    lane = gatherer(unit, threads=3, wait_seconds=0.02)
    stuck, second = await begun(lane, unit, [1]), await begun(lane, unit, [2])
    assert unit.batches == [[1], [2]]
    unit.gate.set()
    assert [await stuck, await second] == [[2], [4]]


async def test_on_an_overloaded_node_a_slow_transaction_gets_no_second_thread_so_soon(unit: Unit) -> None:
    lane = gatherer(unit, threads=3, wait_seconds=0.3, load=Load(is_heavy=True))
    unit.gate.clear()
    asked = asyncio.gather(lane.run([1], key="a"), lane.run([2], key="a"))
    await asyncio.sleep(0.5)
    assert [2] not in unit.batches
    unit.gate.set()
    assert await asked == [[2], [4]]


async def test_lane_borrows_from_its_second_pool_when_its_own_thread_is_stuck(unit: Unit) -> None:
    own, others = BoundedPool("own", threads=1, waiting_max=10), BoundedPool("others", threads=1, waiting_max=10)
    lane = Batcher(in_thread(unit), pools=[own, others], items_max=10, requests_max=10, wait_seconds=0.02)
    stuck, second = await begun(lane, unit, [1]), await begun(lane, unit, [2])
    assert (own.stats().running, others.stats().running) == (1, 1)
    unit.gate.set()
    await asyncio.gather(stuck, second)


async def test_failed_transaction_is_taken_apart_so_that_one_request_fails_alone(unit: Unit) -> None:
    unit.poison = 4
    lane = gatherer(unit, splits=lambda error: isinstance(error, ValueError))
    results = await queued_behind_one(lane, unit, [2], [3], [4], [5])
    assert isinstance(results.pop(2), ValueError)
    assert results == [[4], [6], [10]]


async def test_an_error_that_affects_the_whole_group_reaches_every_caller_at_once(unit: Unit) -> None:
    unit.poison = 2
    assert list(map(type, await queued_behind_one(gatherer(unit), unit, [2], [3]))) == [ValueError, ValueError]
    assert unit.batches == [[1], [2, 3]]


async def test_requests_of_two_keys_share_no_transaction_and_one_does_not_wait_for_the_other(unit: Unit) -> None:
    lane = gatherer(unit)
    stuck = [await begun(lane, unit, [1]), *(asyncio.create_task(lane.run([number], key="a")) for number in (2, 3))]
    other = await begun(lane, unit, [10], key="b")  # it started alongside the blocked one, without waiting
    assert unit.batches == [[1], [10]]
    unit.gate.set()
    await asyncio.gather(*stuck, other)
    assert unit.batches == [[1], [10], [2, 3]]


async def test_request_whose_caller_left_is_not_served(unit: Unit) -> None:
    lane = gatherer(unit)
    first = await begun(lane, unit, [1])
    left, stays = asyncio.create_task(lane.run([2], key="a")), asyncio.create_task(lane.run([3], key="a"))
    await asyncio.sleep(0)
    left.cancel()
    await asyncio.sleep(0)
    unit.gate.set()
    await asyncio.gather(first, stays)
    assert unit.batches == [[1], [3]]


async def test_requests_that_may_wait_are_committed_with_the_first_that_may_not(unit: Unit, monkeypatch) -> None:
    monkeypatch.setattr("workers_app.connections.group_commit.DELAY_SECONDS_MAX", 60)
    batcher = gatherer(unit)
    patient = asyncio.create_task(batcher.run([1], key="a", may_wait=lambda: True))
    await asyncio.sleep(0.05)
    assert await asyncio.wait_for(asyncio.gather(patient, batcher.run([2], key="a")), 10) == [[2], [4]]
    assert unit.batches == [[1, 2]]


async def test_a_request_that_may_wait_does_not_wait_for_ever(unit: Unit) -> None:
    assert await asyncio.wait_for(gatherer(unit).run([1], key="a", may_wait=lambda: True), 10) == [2]
