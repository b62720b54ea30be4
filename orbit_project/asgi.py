"""The API and the pages as plain ASGI, for Daphne or uvicorn. Workers and periodic jobs need a node (`orbit_serve`)."""

import asyncio
import contextlib
import logging
import os
from typing import Any

from django.conf import settings
from django.core.asgi import get_asgi_application

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "orbit_project.settings")

_django = get_asgi_application()

from workers_app.protocol import server_messages  # noqa: E402  (imported only after Django is set up)
from workers_app.protocol.client_messages import SUBPROTOCOL  # noqa: E402
from workers_app.protocol.closing import CloseCode  # noqa: E402

HTTP_ONLY = "this server handles only HTTP: run `manage.py orbit_serve` for workers, storage nodes and periodic jobs"

logger = logging.getLogger(__name__)
logger.warning(HTTP_ONLY)


async def application(scope: Any, receive: Any, send: Any) -> None:
    if scope["type"] != "websocket":
        await _django(scope, receive, send)
        return
    await receive()
    logger.warning("refused a WebSocket", extra={"detail": HTTP_ONLY})
    if SUBPROTOCOL in scope.get("subprotocols", ()):  # Only workers ask for it.
        await _refuse_worker(receive, send)
    else:
        await send({"type": "websocket.close"})


async def _refuse_worker(receive: Any, send: Any) -> None:
    """Answers `hello` with an error, because Daphne drops the reason of a refused handshake and of a close."""
    await send({"type": "websocket.accept", "subprotocol": SUBPROTOCOL})
    with contextlib.suppress(TimeoutError):  # A worker that sends no `hello` gets the same answer.
        message = await asyncio.wait_for(receive(), settings.ORBIT.hello_timeout_ms / 1000)
        if message["type"] == "websocket.disconnect":
            return
    await send({"type": "websocket.send", "text": server_messages.error(code="UNAVAILABLE", message=HTTP_ONLY)})
    # With this code the worker keeps trying, and connects once a node has the address.
    await send({"type": "websocket.close", "code": int(CloseCode.NODE_FULL), "reason": HTTP_ONLY})
