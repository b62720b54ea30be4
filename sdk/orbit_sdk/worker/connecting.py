"""Opens the worker's WebSocket, through the same proxy as the HTTP client."""

import asyncio
import base64
import http.client
import inspect
import json
import socket
from typing import Any
from urllib.parse import unquote, urlsplit

from websockets import exceptions
from websockets.asyncio.client import ClientConnection, connect
from websockets.typing import Subprotocol

from orbit_sdk.client.proxies import proxy_for
from orbit_sdk.credentials import Credentials
from orbit_sdk.encoding.names import is_id
from orbit_sdk.encoding.redaction import HiddenFrames
from orbit_sdk.errors import ConfigError
from orbit_sdk.limits import FRAME_BYTES_MAX
from orbit_sdk.version import USER_AGENT
from orbit_sdk.worker.running.forks import detach_on_fork

SUBPROTOCOL = Subprotocol("orbit.worker.v1")
_SUPPORTS_PROXIES = "proxy" in inspect.signature(connect.__init__).parameters  # Added in websockets 15.
_UNUSABLE_PROXY = (ImportError, getattr(exceptions, "InvalidProxy", ImportError))


async def open_websocket(credentials: Credentials, *, open_seconds: float, close_seconds: float) -> ClientConnection:
    """Connect to the node. Raises OSError, TimeoutError, InvalidHandshake, or ConfigError for an unusable proxy."""
    proxy = proxy_for(credentials.url) if credentials.use_proxy else None
    proxy_options: dict[str, Any] = {}
    if _SUPPORTS_PROXIES:
        proxy_options["proxy"] = proxy  # Pass None too. Otherwise, websockets looks for a proxy in the environment.
    elif proxy is not None:
        proxy_options["sock"] = await asyncio.to_thread(_tunnel, proxy, credentials.url, open_seconds)
    try:
        with HiddenFrames():
            websocket = await _Connect(
                credentials.url.replace("http", "ws", 1) + "/v1/workers/connect",
                subprotocols=[SUBPROTOCOL],
                additional_headers={"Authorization": f"Bearer {credentials.token}"},
                user_agent_header=USER_AGENT,
                compression=None,
                open_timeout=open_seconds,
                close_timeout=close_seconds,
                ping_interval=None,  # Heartbeats replace pings, because Orbit itself replies to them.
                max_size=FRAME_BYTES_MAX,
                max_queue=1024,
                **proxy_options,
            )
    except _UNUSABLE_PROXY as error:
        # Use only `msg`, because the full error contains the proxy's URL and password.
        raise ConfigError(f"the proxy for {credentials.url} cannot be used: {error.msg}") from None
    detach_on_fork(websocket.transport.get_extra_info("socket"))
    return websocket


def _tunnel(proxy: str, url: str, timeout: float) -> socket.socket:
    """Open a socket to the node through an HTTP proxy, for versions of websockets that cannot open one."""
    proxy_url, node = urlsplit(proxy), urlsplit(url)
    if proxy_url.scheme != "http":
        raise ConfigError(f"a {proxy_url.scheme}:// proxy needs websockets 15 or later")
    headers = {}
    if proxy_url.username is not None:
        user_and_password = f"{unquote(proxy_url.username)}:{unquote(proxy_url.password or '')}"
        headers["Proxy-Authorization"] = f"Basic {base64.b64encode(user_and_password.encode()).decode()}"
    connection = http.client.HTTPConnection(proxy_url.hostname or "", proxy_url.port or 80, timeout=timeout)
    connection.set_tunnel(node.hostname or "", node.port or (443 if node.scheme == "https" else 80), headers)
    try:
        connection.connect()
    except (OSError, http.client.HTTPException) as error:
        connection.close()
        raise OSError(f"the proxy did not open a tunnel: {error}") from error
    tunnel: socket.socket = connection.sock
    return tunnel


def orbits_explanation(refusal: exceptions.InvalidStatus) -> str | None:
    """Why Orbit refused a handshake. None if the response is not Orbit's, but for example a proxy's."""
    try:
        envelope = json.loads(refusal.response.body or b"")
        return str(envelope["error"]["message"]) if is_id(envelope["request_id"]) else None
    except (ValueError, KeyError, TypeError):
        return None


class _Connect(connect):
    def process_redirect(self, exc: Exception) -> Exception | str:
        """A redirect that cannot be followed, such as a proxy's to its login page, is an ordinary refusal."""
        try:
            target = super().process_redirect(exc)
        except (exceptions.InvalidURI, LookupError, ValueError):
            return exc
        return target if isinstance(target, str) else exc
