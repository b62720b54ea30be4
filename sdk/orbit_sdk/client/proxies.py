"""Chooses the proxy for a node's URL. Clients and workers share this rule, so they take the same route."""

from collections.abc import Iterator
from contextlib import contextmanager
from urllib.parse import urlsplit
from urllib.request import getproxies, proxy_bypass

lazy import httpx2

from orbit_sdk.errors import ConfigError

# For each scheme, the prefixes of the `*_PROXY` variables that apply. The first one that is set wins.
_VARIABLES = {"http": ("http", "all", "ws"), "https": ("https", "all", "wss")}
_DEFAULT_PORTS = {"http": 80, "https": 443}


def proxy_for(url: str) -> str | None:
    """Return the URL of the proxy for a node's http(s) URL, or None for a direct connection. Raises ConfigError."""
    parts = urlsplit(url)
    proxies = {prefix: value.strip() for prefix, value in getproxies().items()}
    prefix = next((prefix for prefix in _VARIABLES[parts.scheme] if proxies.get(prefix)), None)
    if prefix is None or _is_exempt(parts.hostname or "", parts.port or _DEFAULT_PORTS[parts.scheme]):
        return None
    address = proxies[prefix] if "://" in proxies[prefix] else f"http://{proxies[prefix]}"
    try:
        httpx2.Proxy(address)
    except httpx2.InvalidURL, ValueError:  # their messages may quote the proxy's password
        raise ConfigError(f"{prefix.upper()}_PROXY is not a valid proxy URL") from None
    return address


@contextmanager
def proxy_errors(url: str) -> Iterator[None]:
    from websockets.exceptions import InvalidProxy  # A program that makes only HTTP requests need not load it.

    try:
        yield
    except (ImportError, InvalidProxy) as error:  # ImportError means a SOCKS proxy without python-socks.
        # Use only `msg`, because the full error contains the proxy's URL and password.
        raise ConfigError(f"the proxy for {url} cannot be used: {error.msg}") from None


def _is_exempt(host: str, port: int) -> bool:
    bracketed = f"[{host}]" if ":" in host else host
    return bool(proxy_bypass(host) or proxy_bypass(f"{bracketed}:{port}"))
