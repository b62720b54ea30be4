"""Bulk data waits until pongs show that the peer has read the earlier data."""

import asyncio

import pytest

from orbit_project.serving.sockets.websockets import ReadReceipts
from tasks_app.limits import UNREAD_BYTES_MAX


async def waiting(receipts):
    receipts.sent_bytes += UNREAD_BYTES_MAX
    waiter = asyncio.create_task(receipts.wait_for_reader())
    await asyncio.sleep(0)
    return waiter


@pytest.mark.parametrize("other_pong", [b"", b"keepalive", b"-1", b"9" * 125])
async def test_only_the_answer_to_a_ping_ends_the_wait(other_pong):
    pings = []
    receipts = ReadReceipts(pings.append)
    waiter = await waiting(receipts)

    receipts.on_pong(other_pong)
    await asyncio.sleep(0)
    assert not waiter.done()

    receipts.on_pong(pings[-1])
    await asyncio.wait_for(waiter, 30)


async def test_a_peer_that_never_answers_pings_waits_only_once(monkeypatch):
    monkeypatch.setattr("orbit_project.serving.sockets.websockets.FIRST_PONG_SECONDS", 0)
    receipts = ReadReceipts(lambda payload: None)
    await asyncio.wait_for(await waiting(receipts), 30)

    assert (await waiting(receipts)).done()
