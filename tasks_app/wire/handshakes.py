"""Reads the headers of a WebSocket handshake, for the endpoints of workers, storage nodes and subscribers."""

from collections.abc import Mapping
from typing import Any

from django.conf import settings

from tasks_app.wire import hosts


def has_foreign_origin(scope: Mapping[str, Any]) -> bool:
    """Whether the handshake has an Origin that the settings do not list. Browsers always send one; programs do not."""
    return any(origin not in settings.ORBIT.ws_origins for origin in _header(scope, b"origin"))


def bearer_token(scope: Mapping[str, Any]) -> str:
    authorization = _header(scope, b"authorization")
    if len(authorization) != 1:
        return ""
    scheme, _, token = authorization[0].partition(" ")
    return token.strip() if scheme.lower() == "bearer" else ""


def host_refusal(scope: Mapping[str, Any]) -> str | None:
    host = ",".join(_header(scope, b"host"))
    original_host = ",".join(_header(scope, hosts.HEADER.lower().encode()))
    return None if hosts.is_allowed(host) or hosts.is_allowed(original_host) else hosts.refusal(host)


def _header(scope: Mapping[str, Any], name: bytes) -> list[str]:
    return [value.decode("latin-1") for key, value in scope["headers"] if key.lower() == name]
