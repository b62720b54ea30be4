"""Limits a node's subscribers, schedules their reads and wakes them. Use it only from the event loop."""

import asyncio
import math
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Final
from weakref import WeakValueDictionary

from lifecycle_app.domain import status_feed
from orbit_project.serving import server_limits, telemetry
from orbit_project.serving.admission.throttle import Kind, Throttle
from orbit_project.serving.front.long_poll_changes import changed
from orbit_project.serving.front.long_polls import Key, LongPolls, Wait
from orbit_project.serving.subscriptions.subscription import Subscription
from tasks_app.errors import Unavailable
from tasks_app.limits import REFUSAL_SECONDS
from tasks_app.runtime.threads import BoundedPool
from tasks_app.shares import may_take
from workers_app.hint_relay import HintRelay

DRAINING: Final = "the node is shutting down; connect to another node"
READ_SECONDS_MIN: Final = 0.1  # between two reads at the end of a busy feed


class Subscribers:
    """A part of the node. Subscribers wait as long polls do, so nothing is polled while there are none."""

    name = "subscribers"
    is_drained = True
    attempts_running = 0

    def __init__(self, pool: BoundedPool, relay: HintRelay, throttle: Throttle) -> None:
        self.pool = pool
        self.is_draining = False
        self._relay = relay
        self._throttle = throttle
        self._waits = LongPolls(pool, _changed, relay.pace)
        self._counts: Counter[str] = Counter()  # by application
        self._turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def start(self) -> None:
        self._relay.subscribe(self._waits.hint)

    def begin_drain(self) -> None:
        self.is_draining = True
        self._waits.drain()

    async def stop(self) -> None:
        """Does nothing. The node closes the remaining sockets."""

    @asynccontextmanager
    async def admitted(self, subscription: Subscription) -> AsyncIterator[None]:
        """Counts the subscriber during the block. Raises Unavailable if the node cannot take it."""
        application_id, limit = subscription.principal.application_id, server_limits.SUBSCRIBERS_MAX
        if self.is_draining:
            raise Unavailable(DRAINING)
        if not may_take(self._counts[application_id], limit - self._counts.total()):
            await asyncio.sleep(REFUSAL_SECONDS)  # Otherwise a rejected client would reconnect immediately.
            raise Unavailable(f"the application has its share of this node's {limit} subscribers; try another node")
        self._counts[application_id] += 1
        try:
            with telemetry.SUBSCRIBERS.track_inprogress():
                yield
        finally:
            self._counts -= Counter([application_id])

    async def run(self, subscription: Subscription, read: Callable[[], list[str]]) -> list[str]:
        """Runs a read in a thread. An application's subscribers take turns, which leaves threads for its requests."""
        application_id = subscription.principal.application_id
        async with self._turns.setdefault(application_id, asyncio.Lock()):
            admitted = asyncio.Event()
            self._throttle.admit(application_id, Kind.LONG_POLL, admitted.set, is_tenant=True)
            await admitted.wait()
            return await self.pool.run(read, key=application_id)

    async def wait(self, subscription: Subscription, *, until: float) -> None:
        """Waits for a change of the feed, a drain, or that time of the monotonic clock."""
        principal, now = subscription.principal, time.monotonic()
        wait_ms, options = math.ceil((until - now) * 1000), {"operations": subscription.with_operations}
        wait = Wait(("events", principal.namespace_id), subscription.position, wait_ms, options)
        await self._waits.hold(wait, caller=principal.application_id, arrived_at=now, seconds_min=READ_SECONDS_MIN)


def _changed(waits: Sequence[Wait]) -> set[Key]:
    found = changed(waits)
    others = {wait.key for wait in waits if wait.document["operations"]} - found
    return found | {(kind, namespace_id) for kind, namespace_id in others if status_feed.has_unsequenced(namespace_id)}
