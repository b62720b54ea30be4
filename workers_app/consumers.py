"""Serves the WebSocket endpoint of workers, `/v1/workers/connect`: handshake, frames, close."""

import asyncio
from collections.abc import Mapping
from typing import Any

from channels.consumer import AsyncConsumer
from django.conf import settings

from tasks_app import limits
from tasks_app.databases.transactions import UNAVAILABLE_ERRORS
from tasks_app.domain.tenants.credentials import Principal, authenticate
from tasks_app.errors import Unauthenticated
from tasks_app.runtime.threads import PoolSaturated
from tasks_app.states import Action
from tasks_app.wire import handshakes
from workers_app.hub import WorkersHub
from workers_app.protocol.client_messages import SUBPROTOCOL
from workers_app.protocol.closing import CloseCode

# Before the accept, a close code is sent as HTTP status 400, 401, 403 or 503 (see
# `orbit_project.serving.sockets.websockets`).
REFUSED_REQUEST, REFUSED_TOKEN, REFUSED_ACTION, REFUSED_NOW = 4400, 4401, 4403, 1013


class _Refused(Exception):
    """The handshake is refused. The arguments are close code and reason."""


class WorkerConsumer(AsyncConsumer):
    """Feeds the frames of one socket to a `WorkerConnection`, and is its transport."""

    def __init__(self, hub: WorkersHub) -> None:
        self._hub = hub

    async def __call__(self, scope: Mapping[str, Any], receive: Any, send: Any) -> None:
        """Replaces Channels' own loop, which would close database connections in a shared thread before each frame."""
        self.scope = scope
        self.base_send = send
        await receive()  # websocket.connect
        try:
            principal = await self._admit()
        except _Refused as refused:
            await self.close(*refused.args)
            return
        await send({"type": "websocket.accept", "subprotocol": SUBPROTOCOL})
        has_room = self._hub.make_room_for(principal.application_id)
        if not has_room:
            await asyncio.sleep(limits.REFUSAL_SECONDS)  # otherwise a rejected client would reconnect immediately
        connection = self._hub.connect(principal=principal, address=(scope.get("client") or ("", 0))[0], transport=self)
        try:
            if has_room:
                connection.opened()
            else:
                reason = (
                    f"the node has reached its limit of {settings.ORBIT.max_connections} connections; try another node"
                )
                connection.end(CloseCode.NODE_FULL, reason)
            while (message := await receive())["type"] == "websocket.receive":
                await connection.received(message.get("text"))
        finally:  # also after an error, so that reservations are released before their leases expire
            await connection.lost()

    async def send(self, text: str) -> None:
        await self.base_send({"type": "websocket.send", "text": text})

    async def close(self, code: int, reason: str) -> None:
        await self.base_send({"type": "websocket.close", "code": int(code), "reason": reason})

    async def _admit(self) -> Principal:
        """Checks the handshake in the order in which the HTTP API checks a request."""
        if handshakes.has_foreign_origin(self.scope):
            reason = "WebSocket connections from this origin are not allowed: omit the Origin header"
            raise _Refused(REFUSED_ACTION, reason)
        if not (token := handshakes.bearer_token(self.scope)):
            raise _Refused(REFUSED_TOKEN, "a bearer token is required")
        try:
            principal = await self._hub.watch_pool.run(lambda: authenticate(token), key=token)
        except Unauthenticated:
            raise _Refused(REFUSED_TOKEN, "the token is not valid") from None
        except (*UNAVAILABLE_ERRORS, PoolSaturated):
            raise _Refused(REFUSED_NOW, "the credential could not be verified; try again") from None
        if not principal.may(Action.WORKERS_CONNECT):
            raise _Refused(REFUSED_ACTION, f"the credential lacks the action {Action.WORKERS_CONNECT.value}")
        if SUBPROTOCOL not in self.scope.get("subprotocols", ()):
            raise _Refused(REFUSED_REQUEST, f"the subprotocol {SUBPROTOCOL} is required")
        if self._hub.is_draining:
            raise _Refused(REFUSED_NOW, "the node is shutting down; connect to another node")
        return principal
