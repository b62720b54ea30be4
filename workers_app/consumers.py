"""Serves `/v1/workers/connect`, the WebSocket endpoint of workers."""

import asyncio
from collections.abc import Mapping
from typing import Any

from channels.generic.websocket import AsyncWebsocketConsumer
from django.conf import settings

from tasks_app import limits
from tasks_app.databases.transactions import UNAVAILABLE_ERRORS
from tasks_app.domain.tenants.credentials import Principal, authenticate
from tasks_app.errors import Unauthenticated
from tasks_app.runtime.threads import PoolSaturated
from tasks_app.states import Action
from tasks_app.wire import headers
from workers_app.connections.connection import WorkerConnection
from workers_app.hub import WorkersHub
from workers_app.protocol.client_messages import SUBPROTOCOL
from workers_app.protocol.closing import INTERNAL_ERROR, CloseCode, Closure

# Before the accept, a close code is sent as HTTP status 400, 401, 403 or 503.
REFUSED_REQUEST, REFUSED_TOKEN, REFUSED_ACTION, REFUSED_NOW = 4400, 4401, 4403, 1013


class _Refused(Exception):
    """The arguments are the close code and the reason."""


class WorkerConsumer(AsyncWebsocketConsumer):
    def __init__(self, hub: WorkersHub) -> None:
        super().__init__()
        self._hub = hub
        self._connection: WorkerConnection | None = None

    async def connect(self) -> None:
        try:
            principal = await self._admit()
        except _Refused as refused:
            await self.close(*refused.args)
            return
        await self.accept(SUBPROTOCOL)
        has_room = self._hub.make_room_for(principal.application_id)
        if not has_room:
            # The connection is closed below, with a code that tells the worker why. The delay keeps the worker from
            # reconnecting at once.
            await asyncio.sleep(limits.REFUSAL_SECONDS)
        address = (self.scope.get("client") or ("", 0))[0]
        self._connection = self._hub.connect(principal=principal, address=address, transport=self)
        if has_room:
            # The socket is served even if its Host header is not allowed. `welcome` warns that HTTP calls will fail.
            self._connection.opened(api_refusal=headers.host_refusal(self.scope))
        else:
            reason = f"the node has reached its limit of {settings.ORBIT.max_connections} connections; try another node"
            self._connection.end(CloseCode.NODE_FULL, reason)

    async def receive(self, text_data: str | None = None, bytes_data: bytes | None = None) -> None:
        assert self._connection is not None
        await self._connection.received(text_data)

    async def disconnect(self, code: int | None, by_socket: Closure | None = None) -> None:
        """`by_socket` is the reason if the server's WebSocket layer, or an error here, has closed the connection."""
        if self._connection is not None:
            await self._connection.lost(by_socket)

    async def send(self, text: str) -> None:
        await self.base_send({"type": "websocket.send", "text": text})

    async def wait_for_reader(self) -> None:
        await self.scope["wait_for_reader"]()

    async def __call__(self, scope: Mapping[str, Any], receive: Any, send: Any) -> None:
        """Serves the connection, in place of Channels' loop.

        That loop skips `disconnect` after an error. For each frame, it also creates an asyncio task, and closes old
        database connections in a thread that all sockets share.
        """
        self.scope, self.base_send = scope, send
        message = await receive()  # websocket.connect
        by_socket = None
        try:
            await self.connect()
            if self._connection is None:
                return
            while (message := await receive())["type"] == "websocket.receive":
                await self.receive(message.get("text"), message.get("bytes"))
            if closed_by_server := message.get("closed_by_server"):  # Orbit's own server adds this to the message.
                by_socket = Closure(*closed_by_server)
        except Exception:
            by_socket = Closure(INTERNAL_ERROR, "internal error")
            raise
        finally:
            await self.disconnect(message.get("code"), by_socket)

    async def _admit(self) -> Principal:
        """Checks the handshake in the same order as the HTTP API."""
        if headers.has_foreign_origin(self.scope):
            reason = "WebSocket connections from this origin are not allowed: omit the Origin header"
            raise _Refused(REFUSED_ACTION, reason)
        if not (token := headers.bearer_token(self.scope)):
            raise _Refused(REFUSED_TOKEN, "a bearer token is required")
        try:
            # The application is not known yet, so the threads are shared fairly among tokens.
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
