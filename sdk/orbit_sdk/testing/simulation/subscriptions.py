"""Simulates the frames of an event subscription by polling."""

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Generator, Iterator
from typing import Any, TypeVar

from orbit_sdk.client.asynchronous import AsyncOrbitClient
from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.client.subscriptions import Subscription
from orbit_sdk.client.transport import AsyncTransport
from orbit_sdk.encoding.jsoncodec import encode

T = TypeVar("T")
POLL_SECONDS = 0.01
_DEPTH_MEMBERS = ("backlog_by_priority", "oldest_waiting_ms_by_priority")


class PollingClient(OrbitClient):
    def _frames(self, subscription: Subscription) -> Generator[str | bytes]:
        depths: dict[str, object] = {}
        while True:
            yield from _new_frames(self, subscription, depths)
            time.sleep(POLL_SECONDS)


class AsyncPollingClient(AsyncOrbitClient):
    """The async form of `PollingClient`. It polls through the blocking client `orbit`, which does no I/O."""

    orbit: OrbitClient

    def _from_now(
        self, items_after: Callable[[str], AsyncIterator[T]], *, with_operations: bool = False
    ) -> AsyncIterator[T]:
        return items_after(self.orbit.events(after="now").next_cursor)

    async def _frames(self, subscription: Subscription) -> AsyncGenerator[str | bytes]:
        depths: dict[str, object] = {}
        while True:
            for frame in _new_frames(self.orbit, subscription, depths):
                yield frame
            await asyncio.sleep(POLL_SECONDS)


def async_client(orbit: OrbitClient, transport: AsyncTransport) -> AsyncOrbitClient:
    client = AsyncPollingClient.from_credentials(orbit.credentials, transport=transport)
    client.orbit = orbit
    return client


def _new_frames(orbit: OrbitClient, subscription: Subscription, depths: dict[str, object]) -> Iterator[bytes]:
    """Yield the frames since the subscription's cursor.

    `depths` has the backlog that was last yielded for each queue, and is updated here.
    """
    page = orbit.events(after=subscription.cursor)
    if subscription.events:
        for event in page.items:
            yield _frame("task.event", **event.raw)
    for queue_id in subscription.queue_ids:
        stats = orbit.queue_stats(queue_id)
        if depths.get(queue_id) != stats.backlog_by_priority:
            depths[queue_id] = stats.backlog_by_priority
            yield _frame("queue.depth", queue_id=queue_id, **{name: stats.raw[name] for name in _DEPTH_MEMBERS})
    yield _frame("heartbeat", cursor=page.next_cursor)


def _frame(kind: str, /, **data: Any) -> bytes:
    return encode({"type": kind, "data": data})
