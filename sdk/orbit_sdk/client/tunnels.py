"""Routes a WebSocket through the proxy for its node, with every supported version of websockets."""

import base64
import http.client
import inspect
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from urllib.parse import unquote, urlsplit

from websockets import exceptions
from websockets.asyncio.client import connect

from orbit_sdk.client.proxies import proxy_for
from orbit_sdk.errors import ConfigError

SUPPORTS_PROXIES = "proxy" in inspect.signature(connect.__init__).parameters  # Added in websockets 15.
# websockets raises ImportError for a SOCKS proxy without python-socks. Versions before 15 have no InvalidProxy.
_UNUSABLE_PROXY = (ImportError, getattr(exceptions, "InvalidProxy", ImportError))


def proxy_options(url: str, *, use_proxy: bool, timeout: float) -> dict[str, Any]:
    """Return the arguments of `connect` that choose the route. Without `SUPPORTS_PROXIES`, it can block."""
    proxy = proxy_for(url) if use_proxy else None
    if SUPPORTS_PROXIES:
        return {"proxy": proxy}  # Pass None too. Otherwise, websockets looks for a proxy in the environment.
    return {} if proxy is None else {"sock": _tunnel(proxy, url, timeout)}


@contextmanager
def proxy_errors(url: str) -> Iterator[None]:
    """Raise ConfigError if websockets cannot use the proxy."""
    try:
        yield
    except _UNUSABLE_PROXY as error:
        # Use only `msg`, because the full error contains the proxy's URL and password.
        raise ConfigError(f"the proxy for {url} cannot be used: {error.msg}") from None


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
