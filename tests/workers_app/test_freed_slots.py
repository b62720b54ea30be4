"""When a connection asks for more tasks."""

import asyncio

import pytest

from workers_app.connections import freed_slots
from workers_app.connections.freed_slots import FreedSlots


@pytest.fixture
def requests() -> asyncio.Queue[None]:
    """One entry for each time that the connection asks the dispatcher."""
    return asyncio.Queue()


@pytest.fixture
def slots(requests: asyncio.Queue[None], monkeypatch: pytest.MonkeyPatch) -> FreedSlots:
    """Tasks were just offered, however slow the machine is."""
    monkeypatch.setattr(freed_slots, "BRIEF_SECONDS", 3600)
    made = FreedSlots(lambda: requests.put_nowait(None))
    made.taken()
    requests.get_nowait()
    return made


async def test_slots_that_become_free_one_after_the_other_are_asked_for_once(slots, requests) -> None:
    for _ in range(2):
        slots.changed(after_finish=True, holds_others=True)
    assert requests.qsize() == 0
    slots.changed(after_finish=True, holds_others=False)
    assert requests.qsize() == 1
    await asyncio.sleep(2 * freed_slots.MOMENT_SECONDS)
    assert requests.qsize() == 1


async def test_a_free_slot_waits_no_longer_than_a_moment_for_the_others(slots, requests) -> None:
    slots.changed(after_finish=True, holds_others=True)
    assert requests.qsize() == 0
    await asyncio.wait_for(requests.get(), 10)


async def test_what_else_changes_and_ends_of_longer_tasks_are_reported_at_once(slots, requests, monkeypatch) -> None:
    slots.changed(after_finish=False, holds_others=True)
    assert requests.qsize() == 1
    monkeypatch.setattr(freed_slots, "BRIEF_SECONDS", 0)
    slots.taken()
    slots.changed(after_finish=True, holds_others=True)
    assert requests.qsize() == 3
