"""Limits a node's subscribers, schedules their reads and wakes them. Use it only from the event loop.

The feed is read once for a group of subscribers, so that many subscribers do not mean many queries. One page covers
what any member may need, and each member picks its own messages from it.
"""

import asyncio
import math
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Hashable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import Final
from weakref import WeakValueDictionary

from lifecycle_app.domain import status_feed
from orbit_project.serving import server_limits, telemetry
from orbit_project.serving.admission import Kind, Throttle
from orbit_project.serving.front.long_poll_changes import changed
from orbit_project.serving.front.long_polls import Key, LongPolls, Wait
from orbit_project.serving.subscriptions.subscription import Page, Subscription
from tasks_app.domain.queries import event_feed
from tasks_app.domain.tenants.credentials import authenticate_again
from tasks_app.errors import InvalidArgument, PermissionDenied, Unauthenticated, Unavailable
from tasks_app.limits import PAGE_LIMIT_MAX, REFUSAL_SECONDS
from tasks_app.runtime.threads import BoundedPool
from tasks_app.shares import may_take
from workers_app.hint_relay import HintRelay

DRAINING: Final = "the node is shutting down; connect to another node"
READ_SECONDS_MIN: Final = 0.1  # between two reads at the end of a busy feed
# A wait's key is (kind, namespace id). `changed` finds new entries only for the kind "events", so subscribers who must
# not be woken by task events wait with this one.
_NO_EVENTS: Final = "no events"

Outcomes = dict[Subscription, list[str] | Exception]


class Subscribers:
    """A part of the node. Subscribers wait as long polls do, so nothing is polled while there are none."""

    name = "subscribers"
    is_drained = True  # Subscribers never delay a drain.
    attempts_running = 0

    def __init__(self, pool: BoundedPool, relay: HintRelay, throttle: Throttle) -> None:
        self.pool = pool
        self.is_draining = False
        self._relay = relay
        self._throttle = throttle
        self._waits = LongPolls(pool, _changed, relay.pace)
        self._counts: Counter[str] = Counter()  # by application
        # By application. A lock disappears once no read uses it.
        self._read_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        # By `group_key`: the members of a group whose read has not begun, and the asyncio task that will make it.
        self._next_reads: dict[Hashable, tuple[list[Subscription], asyncio.Task[Outcomes]]] = {}

    async def start(self) -> None:
        self._relay.subscribe(self._waits.hint)

    def begin_drain(self) -> None:
        self.is_draining = True
        self._waits.drain()

    async def stop(self) -> None:
        """The node closes the remaining sockets."""

    @asynccontextmanager
    async def admitted(self, subscription: Subscription) -> AsyncIterator[None]:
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

    async def read(self, subscription: Subscription) -> list[str]:
        """Joins a group's next read of the feed, and returns this subscriber's messages."""
        key = group_key(subscription)
        if key not in self._next_reads:
            reading = asyncio.create_task(self._read_group(key, subscription.principal.application_id))
            self._next_reads[key] = ([], reading)
        group, reading = self._next_reads[key]
        group.append(subscription)
        outcomes = await asyncio.shield(reading)  # The others need the read even if this subscriber disconnects.
        outcome = outcomes[subscription]
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    async def _read_group(self, key: Hashable, application_id: str) -> Outcomes:
        """Reads for one group. An application's groups take turns, which leaves threads for its requests."""
        async with self._read_locks.setdefault(application_id, asyncio.Lock()):
            admitted = asyncio.Event()
            self._throttle.admit(application_id, Kind.LONG_POLL, admitted.set, is_tenant=True)
            await admitted.wait()
            group, _ = self._next_reads.pop(key)  # Until now, further subscribers could join the group.
            try:
                return await self.pool.run(partial(read_for_group, group), key=application_id)
            except Exception as error:  # Each subscriber that is still connected reports it.
                return dict.fromkeys(group, error)

    async def wait(self, subscription: Subscription, *, until: float) -> None:
        """Waits until the feed may have something new for this subscriber, or until the monotonic time `until`."""
        principal, now = subscription.principal, time.monotonic()
        position, since = subscription.place
        wait_ms = math.ceil((until - now) * 1000)
        options = {"operations": subscription.with_operations, "since": since}
        kind = "events" if subscription.with_events else _NO_EVENTS
        wait = Wait((kind, principal.namespace_id), position, wait_ms, options)
        # On a busy feed, subscribers wake together at a multiple of `READ_SECONDS_MIN`, and so share the next read.
        seconds_min = READ_SECONDS_MIN - now % READ_SECONDS_MIN
        await self._waits.hold(wait, caller=principal.application_id, arrived_at=now, seconds_min=seconds_min)


def _changed(waits: Sequence[Wait]) -> set[Key]:
    """Extends the long polls' `changed`, which finds new events, to the statuses of operation intents."""
    changed_keys = changed(waits)
    waits_for_operations: dict[Key, list[Wait]] = defaultdict(list)
    for wait in waits:
        if wait.document["operations"] and wait.key not in changed_keys:
            waits_for_operations[wait.key].append(wait)
    for key, key_waits in waits_for_operations.items():
        if _has_new_statuses(key, key_waits):
            changed_keys.add(key)
    return changed_keys


def _has_new_statuses(key: Key, waits: Sequence[Wait]) -> bool:
    kind, namespace_id = key
    position = min(wait.seen for wait in waits)
    since = min(wait.document["since"] for wait in waits)
    # `changed` misses a new status, which has no position in the feed until a read gives it one.
    if status_feed.has_unnumbered(namespace_id, since):
        return True
    return kind == _NO_EVENTS and status_feed.has_changes_after(namespace_id, position)


def read_for_group(group: Sequence[Subscription]) -> Outcomes:
    """Returns each subscriber's next messages, or the error that ends it. It checks the credentials again."""
    principals = authenticate_again({subscription.principal.credential_id for subscription in group})
    outcomes: Outcomes = {}
    for subscription in group:
        try:
            subscription.authorize(principals.get(subscription.principal.credential_id))
        except (Unauthenticated, PermissionDenied) as refusal:
            outcomes[subscription] = refusal
    allowed = [subscription for subscription in group if subscription not in outcomes]
    if allowed:
        page = _page_for(allowed)
        for subscription in allowed:
            outcomes[subscription] = _next_messages(subscription, page)
    return outcomes


def _next_messages(subscription: Subscription, page: Page) -> list[str] | InvalidArgument:
    try:
        if subscription.is_behind:
            subscription.require_no_gap()
    except InvalidArgument as gap:
        return gap
    return subscription.advance(page)


def group_key(subscription: Subscription) -> Hashable:
    """Returns a value that is equal for subscribers who can share a page.

    Those at the end of the feed can. One that is behind shares only with others at exactly its place.
    """
    namespace_id = subscription.principal.namespace_id
    kinds = subscription.with_events, subscription.with_operations
    if subscription.is_behind:
        return namespace_id, kinds, subscription.place
    # A page is read with the earliest `since` in its group. So subscribers who skip the old entries get their own
    # group, or they would wait while those entries are read for a subscriber who wants them.
    skips_history = bool(subscription.place.since)
    return namespace_id, kinds, skips_history


def _page_for(group: Sequence[Subscription]) -> Page:
    first = group[0]  # All members have the same namespace, and want the same kinds of entries.
    after = min(subscription.place.position for subscription in group)
    since = min(subscription.place.since for subscription in group)
    scopes = [subscription.principal.queue_scope for subscription in group]
    sees_all_queues = None in scopes
    scope = None if sees_all_queues else frozenset[str]().union(*filter(None, scopes))
    reader = replace(first.principal, queue_scope=scope)
    if first.with_operations:
        entries, end = status_feed.read_feed(
            reader, after=after, limit=PAGE_LIMIT_MAX, since=since, with_events=first.with_events
        )
        return Page(reader, entries, end)
    if first.with_events:
        return Page(reader, *event_feed.read_feed(reader, after=after, limit=PAGE_LIMIT_MAX, since=since))
    return Page(reader, entries=(), end=after)
