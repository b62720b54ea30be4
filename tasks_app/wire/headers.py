"""Reads and checks headers: those of a WebSocket handshake, the host name, and the W3C trace context.

By default, nginx replaces `Host` with the server's internal name. The SDK therefore repeats the host of its URL in
`Orbit-Host`. A request is accepted if either header names an allowed host. This weakens nothing, as any caller can set
`Host` too. Only the API reads `Orbit-Host`, because the API builds no links from the host and accepts no cookies.

As the standard asks, an invalid trace context is ignored and causes no error.
"""

import re
from collections.abc import Mapping
from typing import Any, Final

from django.conf import settings
from django.http.request import split_domain_port, validate_host

HOST_HEADER = "Orbit-Host"
_RULE = (
    "is not an allowed host of this service. Add the host of the client's URL to ORBIT_ALLOWED_HOSTS, "
    "and make a proxy pass it on (in nginx: proxy_set_header Host $http_host)"
)
HOST_REFUSAL = f"the Host header {_RULE}"  # A response to an unknown caller does not repeat the header.
_SHOWN_CHARACTERS_MAX = 260

_TRACEPARENT: Final = re.compile(r"([0-9a-f]{2})-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})(-.*)?", re.ASCII)


def has_foreign_origin(scope: Mapping[str, Any]) -> bool:
    """Whether a handshake's Origin is not in the settings. Browsers always send one, and programs do not."""
    return any(origin not in settings.ORBIT.ws_origins for origin in _header(scope, b"origin"))


def bearer_token(scope: Mapping[str, Any]) -> str:
    authorization = _header(scope, b"authorization")
    if len(authorization) != 1:
        return ""
    scheme, _, token = authorization[0].partition(" ")
    return token.strip() if scheme.lower() == "bearer" else ""


def host_refusal(scope: Mapping[str, Any]) -> str | None:
    host = ",".join(_header(scope, b"host"))
    original_host = ",".join(_header(scope, HOST_HEADER.lower().encode()))
    return None if is_allowed_host(host) or is_allowed_host(original_host) else refusal_of_host(host)


def _header(scope: Mapping[str, Any], name: bytes) -> list[str]:
    return [value.decode("latin-1") for key, value in scope["headers"] if key.lower() == name]


def is_allowed_host(host: str) -> bool:
    domain, _ = split_domain_port(host)
    return bool(domain) and validate_host(domain, settings.ALLOWED_HOSTS)


def refusal_of_host(host: str) -> str:
    """Like `HOST_REFUSAL`, but names the host. Use it only for authenticated workers and for the log."""
    shown = ascii(host) if len(host) <= _SHOWN_CHARACTERS_MAX else f"of {len(host)} characters"
    return f"the Host header {shown} {_RULE}"


def read_traceparent(text: str | None) -> str | None:
    match = _TRACEPARENT.fullmatch(text.strip(" \t")) if text else None
    if match is None:
        return None
    version, trace_id, parent_id, flags, suffix = match.groups()
    # The standard declares the version ff and ids of all zeros invalid.
    if version == "ff" or trace_id == "0" * 32 or parent_id == "0" * 16:
        return None
    if version == "00" and suffix is not None:
        return None  # only later versions allow data after the flags
    return f"00-{trace_id}-{parent_id}-{flags}"


def read_item_traceparents(header: str | None, items: int) -> list[str | None]:
    """The context of each item of a batch, from a comma-separated list. A list of another length is ignored."""
    parts = (header or "").split(",")
    return [read_traceparent(part) for part in parts] if len(parts) == items else [None] * items
