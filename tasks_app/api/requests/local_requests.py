"""Recognizes requests that come directly from this machine, for the pages that are open to those alone."""

from ipaddress import ip_address
from typing import Final

from django.http import HttpRequest

_PROXY_HEADERS: Final = frozenset({"forwarded", "via", "x-real-ip", "cf-connecting-ip", "true-client-ip"})
_PROXY_HEADER_PREFIXES: Final = ("x-forwarded-", "x-envoy-")


def is_local(request: HttpRequest) -> bool:
    """Whether the request came from a loopback address and has no header that proxies add.

    The values of those headers do not matter, nor does `ORBIT_TRUSTED_PROXIES`: a proxy on this machine gives every
    client a loopback address, and a client can claim one in `X-Forwarded-For`.
    """
    names = [name.lower() for name in request.headers]
    if any(name in _PROXY_HEADERS or name.startswith(_PROXY_HEADER_PREFIXES) for name in names):
        return False
    try:
        return ip_address(request.META.get("REMOTE_ADDR", "")).is_loopback
    except ValueError:
        return False
