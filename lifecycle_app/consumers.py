"""The WebSocket endpoint of storage nodes, `/v1/nodes/connect`: each binary message holds whole frames."""

import asyncio
import contextlib
from functools import partial
from typing import Any

from lifecycle_app.domain import storage_nodes
from lifecycle_app.node_gateway.gateway import TOO_MANY, NodeConnection, NodeGateway
from lifecycle_app.node_protocol.session import CloseReason
from tasks_app import limits
from tasks_app.databases.transactions import UNAVAILABLE_ERRORS
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import PermissionDenied, Unauthenticated
from tasks_app.runtime.threads import PoolSaturated
from tasks_app.wire import headers

CLOSE_NORMAL = 1000
_REASON_BYTES_MAX = 123  # the most that a WebSocket close frame can carry


class WebSocketTransport:
    def __init__(self, scope: dict[str, Any], send: Any) -> None:
        client = scope.get("client")
        self.peer = f"{client[0]}:{client[1]}" if client else "?"
        self.is_closed = False  # by either side; no close frame is sent after that
        self._send = send

    async def send(self, data: bytes) -> None:
        # A peer that does not read is disconnected by the server's own limits (4 MiB or 5 s unsent).
        await self._send({"type": "websocket.send", "bytes": data})

    async def close(self, reason: CloseReason | None, detail: str = "") -> None:
        if not self.is_closed:
            self.is_closed = True
            code = CLOSE_NORMAL if reason is None else reason.value
            await self._send({"type": "websocket.close", "code": code, "reason": detail[:_REASON_BYTES_MAX]})


class _Refused(Exception):
    """Has the arguments of `WebSocketTransport.close`. Before the accept, the close code becomes an HTTP status."""


async def storage_node_socket(scope: dict[str, Any], receive: Any, send: Any) -> None:
    await receive()  # ASGI's `websocket.connect`
    transport = WebSocketTransport(scope, send)
    try:
        gateway = NodeGateway.current
        if gateway is None:  # This process does not serve storage nodes, or is starting or stopping.
            raise _Refused(CloseReason.TRY_LATER)
        principal = await _principal(gateway, scope)
        connection = NodeConnection(gateway, transport, principal=principal, whole_messages=True)
        if not gateway.admit(connection):
            await asyncio.sleep(limits.REFUSAL_SECONDS)  # otherwise a rejected client would reconnect immediately
            raise _Refused(CloseReason.TRY_LATER, TOO_MANY)
    except _Refused as refused:
        await transport.close(*refused.args)
        return

    async def serve() -> None:
        try:
            await send({"type": "websocket.accept"})
            await connection.run()
        finally:
            gateway.ended(connection)

    serving = asyncio.create_task(serve())
    while (message := await receive())["type"] == "websocket.receive":
        if message.get("bytes") is None:
            connection.close(CloseReason.PROTOCOL, "frames must be sent as binary messages, not text")
        else:
            await connection.feed(message["bytes"])
    transport.is_closed = True
    await connection.feed(None)  # reports the disconnect
    with contextlib.suppress(asyncio.CancelledError):
        await serving


async def _principal(gateway: NodeGateway, scope: dict[str, Any]) -> Principal:
    if headers.has_foreign_origin(scope):
        raise _Refused(CloseReason.FORBIDDEN, "connections from browsers are not allowed")
    if not (token := headers.bearer_token(scope)):
        raise _Refused(CloseReason.UNAUTHENTICATED)
    try:
        # The pool gives each key a share of its threads. With the bare token as the key, a client could send an
        # application's id as its token, and use up that application's share.
        return await gateway.pool.run(partial(storage_nodes.authenticate_node, token), key=("token", token))
    except Unauthenticated:
        raise _Refused(CloseReason.UNAUTHENTICATED) from None
    except PermissionDenied:
        raise _Refused(CloseReason.FORBIDDEN, "the credential lacks the action nodes:connect") from None
    except (*UNAVAILABLE_ERRORS, PoolSaturated):
        raise _Refused(CloseReason.TRY_LATER) from None
