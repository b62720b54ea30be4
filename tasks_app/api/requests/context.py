"""Gives each request an id and a W3C trace context, and reads its headers and where it comes from."""

import secrets
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Final

from django.http import HttpRequest

from tasks_app.wire.headers import read_traceparent

# WSGI joins the values of a repeated header with commas (PEP 3333), which hides the repetition. So Orbit's server
# lists the names of such headers under this key of `request.META`.
REPEATED_HEADERS: Final = "orbit.repeated_headers"
# Under this key, the server puts a function that returns whether the client has disconnected.
CLIENT_GONE: Final = "orbit.client_gone"
_ATTRIBUTE: Final = "orbit_context"
_CLIENT_ID_LENGTH_MAX: Final = 128

_PROXY_HEADERS: Final = frozenset({"forwarded", "via", "x-real-ip", "cf-connecting-ip", "true-client-ip"})
_PROXY_HEADER_PREFIXES: Final = ("x-forwarded-", "x-envoy-")


@dataclass(frozen=True)
class RequestContext:
    request_id: str
    # The next two are W3C `traceparent` values. If this server records traces, both name its span for the request.
    # Otherwise `own_span` is a made-up span in the caller's trace, and both are None if the caller sent no trace.
    own_span: str | None
    # The parent span of the tasks that the request creates. If this server records no traces, it is the caller's span.
    traceparent: str | None


def context_of(request: HttpRequest, *, traceparent: str | None = None) -> RequestContext:
    context: RequestContext | None = getattr(request, _ATTRIBUTE, None)
    if context is None:
        caller = read_traceparent(header_once(request, "traceparent"))
        context = RequestContext(
            request_id=secrets.token_hex(16),
            own_span=traceparent or child_traceparent(caller),
            traceparent=traceparent or caller,
        )
        setattr(request, _ATTRIBUTE, context)
    return context


def child_traceparent(traceparent: str | None) -> str | None:
    parent = read_traceparent(traceparent)
    if parent is None:
        return None
    _, trace_id, _, flags = parent.split("-")
    return f"00-{trace_id}-{secrets.token_hex(8)}-{flags}"


def log_fields(*, request_id: str | None, traceparent: str | None, client_id: str | None) -> dict[str, str]:
    """The ids in a request's log lines. `traceparent` must be valid; `client_id` is omitted if it is not."""
    fields = {} if request_id is None else {"request_id": request_id}
    if traceparent is not None:
        fields["trace_id"] = traceparent.split("-")[1]
    if client_id and client_id.isascii() and client_id.isprintable() and len(client_id) <= _CLIENT_ID_LENGTH_MAX:
        fields["client_request_id"] = client_id
    return fields


def header_values(request: HttpRequest, name: str) -> list[str]:
    """Returns a header's value in a list. `name` must be in lower case.

    The values of a repeated header arrive joined. That text is then listed twice, so that the caller sees the
    repetition.
    """
    value: str | None = request.META.get("HTTP_" + name.upper().replace("-", "_"))
    if value is None:
        return []
    return [value, value] if name in request.META.get(REPEATED_HEADERS, ()) else [value]


def header_once(request: HttpRequest, name: str) -> str | None:
    values = header_values(request, name)
    return values[0] if len(values) == 1 else None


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
