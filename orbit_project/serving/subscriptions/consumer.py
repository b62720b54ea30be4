"""Serves the WebSocket of one subscriber."""

import asyncio
import math
import time
from functools import partial
from typing import Any, Final

from channels.generic.websocket import AsyncWebsocketConsumer

from orbit_project.event_protocol import DEPTH_SECONDS, HEARTBEAT_SECONDS, CloseCode
from orbit_project.serving import telemetry
from orbit_project.serving.subscriptions.subscribers import DRAINING, Subscribers
from orbit_project.serving.subscriptions.subscription import Subscription
from tasks_app import errors
from tasks_app.databases.transactions import is_database_unavailable
from tasks_app.observability.telemetry import database_failed
from tasks_app.runtime.threads import PoolSaturated
from tasks_app.wire import headers

_CLOSE_CODES: Final[dict[type[Exception], CloseCode]] = {
    errors.InvalidArgument: CloseCode.INVALID,
    errors.Unauthenticated: CloseCode.CREDENTIAL,
    errors.PermissionDenied: CloseCode.FORBIDDEN,
    errors.Unavailable: CloseCode.TRY_LATER,
}


class EventConsumer(AsyncWebsocketConsumer):
    def __init__(self, subscribers: Subscribers) -> None:
        super().__init__()
        self._subscribers = subscribers

    async def connect(self) -> None:
        self._serving = asyncio.create_task(self._serve())

    async def receive(self, text_data: str | None = None, bytes_data: bytes | None = None) -> None:
        await self.close(CloseCode.INVALID.value, "a subscriber must not send messages")

    async def disconnect(self, code: Any) -> None:
        self._serving.cancel()

    async def _serve(self) -> None:
        """Serves the subscription. Before the accept, a close code becomes an HTTP status."""
        try:
            subscription = await self._subscribe()
            async with self._subscribers.admitted(subscription):
                await self.accept()
                await self._push(subscription)
            code, reason = CloseCode.NODE_RESTARTS, DRAINING
        except Exception as error:
            code, reason = _closing(error)
        await self.close(code.value, reason)

    async def _subscribe(self) -> Subscription:
        if headers.has_foreign_origin(self.scope):
            reason = "WebSocket connections from this origin are not allowed: omit the Origin header"
            raise errors.PermissionDenied(reason)
        if not (token := headers.bearer_token(self.scope)):
            raise errors.Unauthenticated()
        address, _ = self.scope["client"]
        query_string = self.scope["query_string"].decode("latin-1")
        return await self._subscribers.pool.run(partial(Subscription, token, query_string), key=address)

    async def _push(self, subscription: Subscription) -> None:
        """A page is read only after the previous one was sent, so a slow subscriber ties up no thread or backlog."""
        heartbeat_at = 0.0
        depths_at = 0.0 if subscription.queue_ids else math.inf
        while not self._subscribers.is_draining:
            subscription.are_depths_due = time.monotonic() >= depths_at
            for message in await self._subscribers.read(subscription):
                await self.send(message)
            now = time.monotonic()
            if subscription.are_depths_due:
                depths_at = _next_depths_at(now, was_first_read=depths_at == 0)
            if now >= heartbeat_at:
                heartbeat_at = _next_tick(now, HEARTBEAT_SECONDS)
                await self.send(subscription.heartbeat())
            if not subscription.is_behind:
                await self._subscribers.wait(subscription, until=min(heartbeat_at, depths_at))


def _next_depths_at(now: float, *, was_first_read: bool) -> float:
    """Keeps reads about `DEPTH_SECONDS` apart. The first may be just before a tick, so a full interval follows it.
    Later ones are just after a tick, and a full interval would miss the next.
    """
    pause = DEPTH_SECONDS if was_first_read else DEPTH_SECONDS / 2
    return _next_tick(now + pause, DEPTH_SECONDS)


def _next_tick(after: float, seconds: float) -> float:
    """Returns the next *tick*, a multiple of `seconds`. Subscribers who wake at the same tick share a read."""
    return (after // seconds + 1) * seconds


def _closing(error: Exception) -> tuple[CloseCode, str]:
    if type(error) in _CLOSE_CODES:
        return _CLOSE_CODES[type(error)], str(error)
    if isinstance(error, PoolSaturated):
        return CloseCode.TRY_LATER, "the node is busy; connect again"
    if is_database_unavailable(error):
        database_failed("subscription", error)
        return CloseCode.TRY_LATER, "the database is unavailable; connect again"
    telemetry.websocket_failed(error)
    return CloseCode.TRY_LATER, "an internal error occurred in Orbit"
