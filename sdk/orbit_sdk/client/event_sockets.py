"""Receives the frames of one WebSocket connection to `/v1/events/connect`, and raises an OrbitError when it ends."""

import asyncio
import os
import sys
from collections.abc import AsyncGenerator, Generator, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from websockets.asyncio.client import connect as async_connect
from websockets.exceptions import InvalidStatus, WebSocketException

from orbit_sdk.client.subscriptions import Subscription
from orbit_sdk.client.transport import proxy_errors, proxy_for
from orbit_sdk.contract.version import USER_AGENT
from orbit_sdk.credentials import Credentials
from orbit_sdk.encoding.redaction import HiddenFrames, Secret
from orbit_sdk.encoding.wire import Response
from orbit_sdk.errors import ConnectionLost

# The server sends a frame at least this often.
HEARTBEAT_SECONDS = 10
CLOSE_SECONDS = 1.0


def frames(credentials: Credentials, subscription: Subscription, seconds: float) -> Generator[str | bytes]:
    """`seconds` limits the handshake, and how late the server's heartbeat may be."""
    from websockets.sync.client import connect  # Few processes need it.

    with _translated_errors(credentials, subscription), ExitStack() as stack:
        # The library's stack frames hold the token.
        with HiddenFrames():
            websocket = stack.enter_context(connect(**_options(credentials, subscription, seconds)))
        pid = os.getpid()
        try:
            while True:
                yield websocket.recv(HEARTBEAT_SECONDS + seconds)
        finally:
            # The connection's thread no longer runs at the interpreter's exit, or in a forked child.
            if sys.is_finalizing() or os.getpid() != pid:
                stack.pop_all()  # Skip the close, which would wait for that thread forever.


async def async_frames(
    credentials: Credentials, subscription: Subscription, seconds: float
) -> AsyncGenerator[str | bytes]:
    with _translated_errors(credentials, subscription):
        with HiddenFrames():
            websocket = await async_connect(**_options(credentials, subscription, seconds))
        try:
            while True:
                async with asyncio.timeout(HEARTBEAT_SECONDS + seconds):
                    frame = await websocket.recv()
                yield frame
        finally:
            # Skip the closing handshake. If the caller has left its loop early, the event loop may end before the
            # handshake could finish.
            websocket.transport.abort()


def _options(credentials: Credentials, subscription: Subscription, seconds: float) -> dict[str, Any]:
    url = credentials.url
    return {
        "uri": url.replace("http", "ws", 1) + subscription.target(),
        "additional_headers": {"Authorization": Secret(f"Bearer {credentials.token}")},
        "user_agent_header": USER_AGENT,
        "compression": None,
        "open_timeout": seconds,
        "close_timeout": CLOSE_SECONDS,
        "proxy": proxy_for(url) if credentials.use_proxy else None,
    }


@contextmanager
def _translated_errors(credentials: Credentials, subscription: Subscription) -> Iterator[None]:
    try:
        with proxy_errors(credentials.url):
            yield
    except (OSError, EOFError, WebSocketException) as error:
        if isinstance(error, InvalidStatus):
            headers = {name.lower(): value for name, value in error.response.headers.raw_items()}
            refusal = Response(error.response.status_code, headers, bytes(error.response.body or b""))
            # Reading the refusal as the response to an ordinary request raises the matching error.
            subscription.probe().read(refusal, subscription.numbers)
        raise ConnectionLost(f"no connection to /v1/events/connect: {str(error) or type(error).__name__}") from error
