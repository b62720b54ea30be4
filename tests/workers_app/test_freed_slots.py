"""When a connection asks for more tasks."""

import asyncio
import time

import pytest

from workers_app.connections import freed_slots
from workers_app.connections.freed_slots import FreedSlots
from workers_app.connections.held_attempts import HeldAttempt, HeldAttempts

RECENT_SECONDS = 3600  # An offer stays recent, however slow the machine is.


class Connection:
    """Holds attempts that were offered long ago and just now, and has one entry in `requests` for each request."""

    def __init__(self, *, old=(), recent=()):
        self.held = HeldAttempts()
        self.requests = asyncio.Queue()
        self.slots = FreedSlots(self.held, lambda: self.requests.put_nowait(None))
        for names, age in ((old, 2 * RECENT_SECONDS), (recent, 0)):
            for name in names:
                self.held.add(HeldAttempt(name, name, 1, "queue", 0, True, 0, offered_at=time.monotonic() - age))

    def finish(self, *names):
        self.slots.finish_received(names)
        for name in names:
            self.held.drop(name)
        self.slots.finish_committed()


@pytest.fixture(autouse=True)
def offers_stay_recent(monkeypatch):
    monkeypatch.setattr(freed_slots, "RECENT_SECONDS", RECENT_SECONDS)


async def test_slots_that_become_free_one_after_the_other_are_asked_for_once():
    connection = Connection(recent="abc")
    connection.finish("a")
    connection.finish("b")
    assert connection.requests.qsize() == 0
    connection.finish("c")
    assert connection.requests.qsize() == 1
    await asyncio.sleep(2 * freed_slots.DELAY_SECONDS)
    assert connection.requests.qsize() == 1


async def test_a_free_slot_does_not_wait_for_the_others_indefinitely():
    connection = Connection(recent="ab")
    connection.finish("a")
    assert connection.requests.qsize() == 0
    await asyncio.wait_for(connection.requests.get(), 10)


@pytest.mark.parametrize("finished", ["a", "ab", "?"])
async def test_the_slot_of_a_long_task_does_not_wait_for_recent_offers(finished):
    connection = Connection(old="a", recent="bc")
    connection.finish(*finished)
    assert connection.requests.qsize() == 1


async def test_the_slot_of_a_short_task_does_not_wait_for_long_tasks():
    connection = Connection(old="ab", recent="c")
    connection.finish("c")
    assert connection.requests.qsize() == 1


async def test_a_finish_claims_in_its_own_transaction_only_with_the_last_recent_offers():
    connection = Connection(old="a", recent="bc")
    connection.held.add(HeldAttempt("unsent", "unsent", 1, "queue", 0, False, 0, is_delivered=False))
    connection.slots.finish_received("b")
    assert connection.slots.more_will_finish(besides=1)
    connection.slots.finish_received("c")
    assert not connection.slots.more_will_finish(besides=2)


async def test_another_request_replaces_the_delayed_one():
    connection = Connection(recent="ab")
    connection.finish("a")
    connection.slots.request_now()
    await asyncio.sleep(2 * freed_slots.DELAY_SECONDS)
    assert connection.requests.qsize() == 1
