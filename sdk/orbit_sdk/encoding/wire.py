"""Builds requests and reads responses for both clients, without I/O.

An *envelope* is the JSON object of every API response, with a `request_id` and either `data` or `error`.

A request carries the caller's W3C trace context, so that a task continues the trace that enqueued it. The context
travels in headers, so it is no part of the content that an idempotency key stands for.
"""

import math
import re
import sys
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any
from urllib.parse import parse_qs, urljoin, urlsplit

from orbit_sdk.contract.limits import BODY_BYTES_MAX, WAIT_MS_MAX
from orbit_sdk.contract.version import MIN_SERVER_VERSION
from orbit_sdk.encoding.jsoncodec import InvalidJson, Numbers, decode, encode, invalid_value_path
from orbit_sdk.encoding.names import is_id
from orbit_sdk.encoding.text_forms import format_instant
from orbit_sdk.encoding.typed_json import Model, TypeMismatch, read
from orbit_sdk.errors import InvalidRequest, UnverifiableResponse, api_error

Query = tuple[tuple[str, str], ...]
_KEY = re.compile(r"[\x21-\x7e]{1,128}", re.ASCII)

_GATEWAY_STATUSES = (502, 503, 504)

UPGRADE_ADVICE = f"if the server is older than {MIN_SERVER_VERSION}, upgrade the server"
# Parts of the error messages with which a server refuses a feature that it does not have yet.
_REASONS = ("is not a known field", "is not a known parameter", "no such path", "min_server_version")

_ADVICE = "use the base URL of Orbit's server, such as http://127.0.0.1:8080"

_TRACEPARENT = re.compile(r"00-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}")


@dataclass(frozen=True)
class Request:
    """One HTTP request below the base URL.

    `wait_seconds` is how long the server may delay its response. `token` replaces the transport's token.
    """

    method: str
    path: str
    query: Query = ()
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes | None = None
    wait_seconds: float = 0.0
    token: str | None = field(default=None, repr=False)


@dataclass(frozen=True)
class Response:
    status: int
    headers: Mapping[str, str]  # names in lower case
    body: bytes
    server_url: str = ""  # for links in error messages


@dataclass(frozen=True)
class Answer:
    """The contents of a success envelope."""

    status: int
    request_id: str
    data: Any

    def member(self, name: str, kind: Any) -> Any:
        try:
            return read(kind, read(dict, self.data, "data").get(name), f"data.{name}")
        except TypeMismatch as error:
            raise UnverifiableResponse(str(error)) from None


@dataclass(frozen=True)
class Refusal(Model):
    """The error of an envelope, or of an item of a batch."""

    code: str
    message: str
    details: list[dict[str, Any]] = field(default_factory=list)
    retry_after_ms: int | None = None


@dataclass(frozen=True)
class Call[T]:
    """A request and the function that verifies its response. `seconds_max` shortens the client's timeout."""

    request: Request
    verify: Callable[[Answer], T]
    statuses: Collection[int] = (200,)
    seconds_max: float = math.inf

    def read(self, response: Response, numbers: Numbers) -> T:
        """Raises ApiError if Orbit refused, and UnverifiableResponse for anything else but a verified success."""
        request = self.request
        answer = _parse_envelope(response, numbers)
        try:
            if answer.status not in self.statuses:
                raise UnverifiableResponse(f"unexpected status for {request.method} {request.path}")
            return self.verify(answer)
        except UnverifiableResponse as error:
            raise UnverifiableResponse(error.reason, status=answer.status, request_id=answer.request_id) from None


def _parse_envelope(response: Response, numbers: Numbers) -> Answer:
    status = response.status
    content_type = response.headers.get("content-type", "")
    is_json = content_type.partition(";")[0].strip().lower() == "application/json"
    # Orbit's API sends only JSON and never redirects, so anything else suggests a wrong URL.
    is_foreign = not is_json or 300 <= status < 400
    if is_foreign and (mistake := explain_response(response.server_url, status, response.headers)):
        raise UnverifiableResponse(mistake, status=status)
    if not is_json:
        reason = f"the content type is {content_type or 'missing'}, not application/json"
        if status in _GATEWAY_STATUSES:
            reason += "; a proxy probably found no Orbit node that is ready"
        raise UnverifiableResponse(reason, status=status)
    try:
        envelope = decode(response.body, numbers=numbers)
    except InvalidJson as error:
        raise UnverifiableResponse(f"the body {error}", status=status) from None
    if not isinstance(envelope, dict) or not is_id(envelope.get("request_id")):
        raise UnverifiableResponse("request_id is missing", status=status)
    request_id = envelope["request_id"]
    if 200 <= status < 300 and "data" in envelope and "error" not in envelope:
        return Answer(status=status, request_id=request_id, data=envelope["data"])
    if status >= 400 and "data" not in envelope:
        with suppress(TypeMismatch):
            refusal = read(Refusal, envelope.get("error"), "error")
            if refusal.message.startswith("no such path") and (mistake := explain_path(response.server_url)):
                refusal = replace(refusal, message=f"{refusal.message}: {mistake}")
            elif suggests_older_server(refusal.message):
                refusal = replace(refusal, message=f"{refusal.message} ({UPGRADE_ADVICE})")
            raise api_error(status=status, request_id=request_id, server_url=response.server_url, **vars(refusal))
    raise UnverifiableResponse("the body does not match the status", status=status, request_id=request_id)


def check_key(key: str, *, place: str = "key") -> str:
    if not isinstance(key, str) or _KEY.fullmatch(key) is None:
        raise InvalidRequest(place, "must be 1 to 128 printable ASCII characters without spaces")
    return key


def check_id(value: str, *, place: str) -> str:
    if not is_id(value):
        raise InvalidRequest(place, "must be 32 lower-case hex digits")
    return value


def checked_instant(moment: datetime, *, place: str) -> str:
    try:
        return format_instant(moment)
    except ValueError as error:
        raise InvalidRequest(place, str(error)) from None


def query_of(**filters: str | int | bool | datetime | Iterable[str] | None) -> Query:
    pairs: list[tuple[str, str]] = []
    for name, value in without_none(filters).items():
        if isinstance(value, bool):
            pairs.append((name, "true" if value else "false"))
        elif isinstance(value, datetime):
            pairs.append((name, checked_instant(value, place=name)))
        elif isinstance(value, str | int):
            pairs.append((name, str(value)))
        else:
            pairs.extend((name, str(item)) for item in value)
    return tuple(pairs)


def get[T](path: str, verify: Callable[[Answer], T], query: Query = ()) -> Call[T]:
    return Call(Request("GET", path, query), verify)


def long_poll[T](path: str, verify: Callable[[Answer], T], wait_ms: int | None, **filters: str | int | None) -> Call[T]:
    if wait_ms is not None and not 0 <= wait_ms <= WAIT_MS_MAX:
        raise InvalidRequest("wait_ms", f"must be 0 to {WAIT_MS_MAX}")
    return Call(Request("GET", path, query_of(wait_ms=wait_ms, **filters), wait_seconds=(wait_ms or 0) / 1000), verify)


def post[T](
    path: str,
    document: Mapping[str, Any],
    verify: Callable[[Answer], T],
    statuses: Collection[int] = (200,),
    *,
    method: str = "POST",
    key: str | None = None,
    bytes_max: int = BODY_BYTES_MAX,
    envelope_levels: int = 0,
    item_traceparents: Sequence[str | None] = (),
) -> Call[T]:
    """Build a call with a JSON body.

    `key` is the idempotency key. The outermost `envelope_levels` of the document, such as a batch's wrapper around its
    tasks, do not count toward the limit on nesting.
    """
    try:
        body = encode(document, envelope_levels=envelope_levels)
    except InvalidJson as error:
        place = invalid_value_path(document)
        raise InvalidRequest(place, str(error) if place else f"the request {error}") from None
    if len(body) > bytes_max:
        raise InvalidRequest("", f"the request has {len(body)} bytes; at most {bytes_max} are allowed")
    headers = {"Content-Type": "application/json", **trace_headers(item_traceparents)}
    if key is not None:
        headers["Idempotency-Key"] = check_key(key)
    return Call(Request(method, path, headers=headers, body=body), verify, statuses)


def without_none(document: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in document.items() if value is not None}


def suggests_older_server(message: str) -> bool:
    return any(reason in message for reason in _REASONS)


def explain_response(url: str, status: int, headers: Mapping[str, str]) -> str | None:
    """Name the likely mistake in the base URL, given a response that is not the API's. Header names are lower case."""
    if status >= 500:
        return None
    if mistake := explain_path(url):
        return mistake
    if 300 <= status < 400 and "location" in headers:
        return _explain_redirect(url, headers["location"])
    if status in (200, 404) and headers.get("content-type", "").startswith("text/html"):
        return f"the URL leads to a web page instead of Orbit's API; {_ADVICE}"
    return None


def explain_path(url: str) -> str | None:
    """Name the likely mistake in the base URL's path.

    Call this only after a request has failed, because any path can be valid as a proxy's prefix.
    """
    segments = urlsplit(url).path.rstrip("/").split("/")
    if "admin" in segments:
        return f"the URL is that of the admin site; {_ADVICE}, without /admin"
    if segments[-1] == "v1":
        return f"the URL ends with /v1, which the SDK adds itself; {_ADVICE}"
    return None


def is_login_page(url: str) -> bool:
    """Whether the URL has the parameter that Django adds when it redirects to a login page."""
    return "next" in parse_qs(urlsplit(url).query)


def _explain_redirect(url: str, location: str) -> str:
    try:
        base, target = urlsplit(url), urlsplit(urljoin(url, location))
    except ValueError:
        return f"the URL redirects to an invalid address; {_ADVICE}"
    # The user and the query are left out, because they can hold secrets.
    origin = f"{target.scheme}://{target.netloc.rpartition('@')[2]}" if target.netloc else ""
    if is_login_page(location):
        return f"the URL redirects to the login page {origin}{target.path}, as the admin site does; {_ADVICE}"
    if (base.scheme, target.scheme) == ("http", "https") and base.hostname == target.hostname:
        return f"the URL redirects to HTTPS; use {origin}{base.path} as the server's URL"
    return f"the URL redirects to {origin}{target.path}; use a URL at which Orbit's server responds without a redirect"


def current_traceparent() -> str | None:
    if "opentelemetry.trace" not in sys.modules:
        return None
    from opentelemetry.trace import get_current_span

    span = get_current_span().get_span_context()
    return f"00-{span.trace_id:032x}-{span.span_id:016x}-{span.trace_flags:02x}" if span.is_valid else None


def trace_headers(of_items: Sequence[str | None]) -> dict[str, str]:
    """The headers for the current span and for a batch's items.

    As the standard asks, an item's invalid context is ignored. It keeps its position, as an empty string.
    """
    headers = {}
    if current := current_traceparent():
        headers["traceparent"] = current
    valid = [context if context and _TRACEPARENT.fullmatch(context) else "" for context in of_items]
    if any(valid):
        headers["Orbit-Item-Traceparents"] = ",".join(valid)
    return headers
