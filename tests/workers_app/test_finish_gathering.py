"""The finishes of very short tasks wait for each other, and those of longer tasks do not."""

import asyncio
from types import SimpleNamespace

import pytest

from workers_app.connections import finish_gathering
from workers_app.connections.finish_gathering import FinishGathering

COMMIT_SECONDS = 1000.0  # so long that no timer ends a wait during a test


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(finish_gathering, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(finish_gathering, "WAIT_SECONDS_MAX", 2 * COMMIT_SECONDS)
    return clock


async def with_two_running(clock: SimpleNamespace, *, run_seconds: float) -> FinishGathering:
    """A connection whose tasks have taken that long so far, and whose last finish has started `a` and `b`."""
    gathering = FinishGathering()
    for _ in range(40):
        async with gathering.together():
            clock.now += COMMIT_SECONDS
            started_at = gathering.started("earlier")
        clock.now += run_seconds
        gathering.reported("earlier", started_at)
    gathering.started("a")
    gathering.started("b")
    return gathering


async def finish(gathering: FinishGathering, attempt_id: str, started_at: float) -> None:
    gathering.reported(attempt_id, started_at)
    async with gathering.together():
        pass


async def test_a_short_task_waits_for_the_other_slots(clock: SimpleNamespace) -> None:
    gathering = await with_two_running(clock, run_seconds=1)
    first = asyncio.create_task(finish(gathering, "a", clock.now))
    _, waiting = await asyncio.wait([first], timeout=0.02)
    assert waiting == {first}
    await asyncio.wait_for(asyncio.gather(first, finish(gathering, "b", clock.now)), 10)


async def test_it_waits_no_longer_than_a_commit_takes(clock: SimpleNamespace) -> None:
    gathering = await with_two_running(clock, run_seconds=1)
    started_at = clock.now
    clock.now += COMMIT_SECONDS
    done, _ = await asyncio.wait([asyncio.create_task(finish(gathering, "a", started_at))], timeout=10)
    assert done


async def test_a_task_that_takes_longer_than_a_commit_does_not_wait(clock: SimpleNamespace) -> None:
    gathering = await with_two_running(clock, run_seconds=2 * COMMIT_SECONDS)
    done, _ = await asyncio.wait([asyncio.create_task(finish(gathering, "a", clock.now))], timeout=10)
    assert done
