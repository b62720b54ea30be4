"""Defines `Endpoint`, the base class of every view below `/v1`, which authenticates and validates each request.

The checks run in a fixed order, and the first that fails decides the status:

    1. the route (404) and the method (405)
    2. the size of the body (413)
    3. the credential (401), and its actions (403)
    4. the media type (415)
    5. the IDs in the path, the query and the body (400)
    6. in the view: the object (404, 403), and then conflicts and limits (409, 429)

`@operation` declares what a method needs. A method without it cannot be called.

Only failed authentications are limited (429), so a valid credential is never blocked. Tokens have 256 random bits and
cannot be guessed, so the limit only has to keep the log short and alert a misconfigured client. A count in each
server's memory is enough.
"""

import functools
import hashlib
import re
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from functools import wraps
from typing import Any, Final, TypeVar

from django.conf import settings
from django.http import HttpRequest, HttpResponse
from django.urls import get_script_prefix
from django.utils.http import parse_etags
from rest_framework.request import Request
from rest_framework.views import APIView

from tasks_app import errors
from tasks_app.api.description.openapi import operation, operation_of
from tasks_app.api.requests.context import RequestContext, context_of, header_once, header_values
from tasks_app.api.requests.cursors import sign_cursor, unsign_cursor
from tasks_app.api.requests.query import Query, parse_query, require_id, require_name
from tasks_app.api.responses import envelope
from tasks_app.api.responses.envelope import JSON, refuse
from tasks_app.contract.declarations import Message
from tasks_app.domain.audit import Actor
from tasks_app.domain.core.records import references
from tasks_app.domain.tenants import credentials, queues
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import IdempotencyConflict, NotFound, RateLimited, Unauthenticated
from tasks_app.models import ActorKind
from tasks_app.rules.submission_request import check_idempotency_key
from tasks_app.wire.strict_json import JsonValue, parse_document, read_message

T = TypeVar("T")
M = TypeVar("M", bound=Message)
_METHODS: Final = ("GET", "HEAD", "POST", "PATCH", "DELETE", "PUT")
_MEDIA_TYPE: Final = re.compile(
    r'[ \t]*application/json[ \t]*(;[ \t]*charset=(utf-8|"utf-8")[ \t]*)?', re.ASCII | re.IGNORECASE
)
_NO_BODY: Final = parse_document("{}")

ADDRESSES_MAX: Final = 10_000  # client addresses whose failed authentications are counted
_BEARER: Final = re.compile(r"bearer +([A-Za-z0-9\-._~+/]{1,512}=*)", re.ASCII | re.IGNORECASE)
_CACHE_SECONDS: Final = 10.0
_CACHE_SIZE_MAX: Final = 10_000
_cache: dict[bytes, tuple[Principal, float]] = {}  # token digest -> (principal, expiry time)


class Endpoint(APIView):
    """Serves one path. `initial()` sets its attributes, except `resolved`, which `@accepts_reference` sets.

    They replace `request.data` and serializers. Ordinary parsing turns `1.10` in a payload into `1.1` and hides
    duplicate keys, and a serializer ignores unknown fields and converts types.
    """

    http: HttpRequest
    operation: operation
    principal: Principal
    query: Query
    document: JsonValue  # an absent optional body is an empty object
    resolved: Mapping[str, str] | None = None  # the reference in the path and its task's ID, for the response
    _principal_is_cached = False

    @property
    def allowed_methods(self) -> list[str]:
        return [method for method in _METHODS if operation_of(type(self), method)]

    @property
    def context(self) -> RequestContext:
        return context_of(self.http)

    @property
    def actor(self) -> Actor:
        return Actor(ActorKind.CREDENTIAL, self.principal.credential_id, self.context.request_id)

    def initial(self, request: Request, *args: Any, **kwargs: Any) -> None:
        self.http = http = request._request
        declared = operation_of(type(self), str(http.method))
        if declared is None:
            detail: dict[str, Any] = {"field": "", "reason": "unknown method", "allowed": self.allowed_methods}
            raise errors.MethodNotAllowed(details=[detail])
        self.operation = declared
        length = int(http.META.get("CONTENT_LENGTH") or 0)
        _check_size(length, declared.body_bytes_max)
        self._set_principal()
        if length > 0:
            _check_media_type(http)
        for name, value in kwargs.items():
            if name == "queue_id":
                require_name(name, value)
            elif name.endswith("_id"):
                require_id(name, value)
        self.query = parse_query(http.META.get("QUERY_STRING", ""), declared.query_parameters)
        self.document = _parse_body(http, declared, has_body=length > 0)
        if "queue_id" in kwargs:  # The path may have the queue's name, so the ID replaces it in the method's arguments.
            (self.kwargs["queue_id"],) = queues.ids_of(self.principal, [kwargs["queue_id"]]).values()

    def _set_principal(self) -> None:
        # A cached principal is enough if the method's own transaction reads the credential again.
        cached = cached_principal(self.http) if self.operation.reads_credential else None
        # A cached principal that lacks an action is read again, because the action may have been granted since.
        if cached is not None and all(map(cached.may, self.operation.actions)):
            self.principal, self._principal_is_cached = cached, True
        else:
            self.authorize()

    def authorize(self) -> None:
        self._principal_is_cached = False
        self.principal = authenticate(self.http)
        for action in self.operation.actions:
            self.principal.require(action)

    def body(self, declaration: type[M]) -> M:
        return read_message(self.document, declaration)

    def queue_id(self, queue: str | None, queue_id: str | None) -> str | None:
        """Returns the ID of the queue that the request names by either its name or its ID, or None for neither."""
        if queue is None:
            return queue_id
        if queue_id is not None:
            raise errors.InvalidArgument.field("queue", "must not be given together with queue_id")
        return queues.id_of(self.principal, queue)

    def queue_filter(self) -> str | None:
        return self.queue_id(self.query.name("queue"), self.query.identity("queue_id"))

    def idempotency_key(self) -> str:
        return check_idempotency_key(header_values(self.http, "idempotency-key"))

    def respond(
        self, data: Mapping[str, Any], *, status: int = 200, headers: Mapping[str, str] | None = None
    ) -> HttpResponse:
        all_headers = {"Cache-Control": "no-store", **(headers or {})}
        if "Location" in all_headers:
            all_headers["Location"] = get_script_prefix().rstrip("/") + all_headers["Location"]
        return self._build_response(self._dump(data), status, all_headers)

    def respond_with_page(
        self,
        binding: Sequence[Any],
        read: Callable[[int, Any], tuple[Sequence[T], Any]],
        document: Callable[[T], Mapping[str, Any]],
    ) -> HttpResponse:
        """Responds with one page of a list, and the cursor of the next.

        `read(limit, after)` returns the items and the next position. A position of None stands for either end of the
        list.
        """
        limit, cursor = self.query.page_limit(), self.query.text("cursor")
        position = None if cursor is None else unsign_cursor(cursor, binding)
        items, next_position = read(limit, position)
        next_cursor = None if next_position is None else sign_cursor(binding, next_position)
        return self.respond({"items": [document(item) for item in items], "next_cursor": next_cursor})

    def respond_with_etag(self, data: Mapping[str, Any]) -> HttpResponse:
        body = self._dump(data)
        etag = f'W/"{hashlib.sha256(body).hexdigest()[:32]}"'
        headers = {"ETag": etag, "Cache-Control": "private, no-cache"}
        matching_etags = {"*", etag, etag.removeprefix("W/")}
        if not matching_etags.isdisjoint(parse_etags(self.http.headers.get("If-None-Match", ""))):
            response = HttpResponse(status=304, headers=headers)
            del response["Content-Type"]
            return response
        return self._build_response(body, 200, headers)

    def _dump(self, data: Mapping[str, Any]) -> bytes:
        return envelope.dump(data if self.resolved is None else {**data, "resolved": self.resolved})

    def _build_response(self, data: bytes, status: int, headers: dict[str, str]) -> HttpResponse:
        body = envelope.success(self.context.request_id, data)
        return HttpResponse(body, status=status, content_type=JSON, headers=headers)

    def handle_exception(self, exc: Exception) -> Any:
        is_refusal = isinstance(exc, errors.OrbitError) and not isinstance(exc, errors.Unavailable)
        if self._principal_is_cached and is_refusal:
            try:
                # The cached credential may have been revoked, and 401 and 403 take precedence over other refusals.
                self.authorize()
            except Exception as error:
                exc = error
        response = refuse(self.http, exc)
        if isinstance(exc, errors.MethodNotAllowed):
            response["Allow"] = ", ".join(self.allowed_methods)
        return response

    def finalize_response(self, request: Request, response: Any, *args: Any, **kwargs: Any) -> Any:
        """Skips content negotiation, because every response is JSON."""
        return response


def _check_size(length: int, bytes_max: int) -> None:
    """Refuses a body by its declared length, before it is read. A node also enforces this limit on the connection."""
    if length > bytes_max:
        detail: dict[str, Any] = {"field": "", "reason": "the body exceeds the size limit", "bytes_max": bytes_max}
        raise errors.PayloadTooLarge(f"the body is larger than {bytes_max} bytes", details=[detail])


def _parse_body(request: HttpRequest, declared: operation, *, has_body: bool) -> JsonValue:
    if not has_body:
        if declared.body:
            raise errors.InvalidArgument.field("", "the body is required and must not be empty")
        return _NO_BODY
    if declared.optional_body is None and declared.body is None:
        raise errors.InvalidArgument.field("", "this method does not accept a body")
    return parse_document(request.body, depth_max=declared.body_depth_max)


def _check_media_type(request: HttpRequest) -> None:
    if "HTTP_CONTENT_ENCODING" in request.META:
        raise errors.UnsupportedMediaType(details=[{"field": "Content-Encoding", "reason": "must not be sent"}])
    if _MEDIA_TYPE.fullmatch(request.META.get("CONTENT_TYPE") or "") is None:
        raise errors.UnsupportedMediaType(details=[{"field": "Content-Type", "reason": "must be application/json"}])


def authenticate(request: HttpRequest) -> Principal:
    token = _token(request)
    try:
        if token is None:
            raise Unauthenticated()  # A missing token counts as a failure too.
        principal = credentials.authenticate(token)
    except Unauthenticated:
        blocked_ms = failures().count(request.META.get("REMOTE_ADDR", ""))
        if blocked_ms is not None:
            raise RateLimited(retry_after_ms=blocked_ms) from None
        raise
    if len(_cache) >= _CACHE_SIZE_MAX:
        _cache.clear()
    _cache[credentials.token_digest(token)] = principal, time.monotonic() + _CACHE_SECONDS
    return principal


def cached_principal(request: HttpRequest) -> Principal | None:
    """Returns the token's principal if it was authenticated in the last few seconds. It may have been revoked since."""
    principal, until = _cache.get(credentials.token_digest(_token(request) or ""), (None, 0.0))
    return principal if time.monotonic() < until else None


def _token(request: HttpRequest) -> str | None:
    match = _BEARER.fullmatch(header_once(request, "authorization") or "")
    return None if match is None else match[1]


class AuthFailures:
    """A token bucket that allows each address `per_minute` failures. Evicts the least recently seen address."""

    def __init__(self, *, per_minute: int, clock: Callable[[], float]) -> None:
        self._per_minute = per_minute
        self._clock = clock
        self._lock = threading.Lock()
        self._buckets: OrderedDict[str, tuple[float, float]] = OrderedDict()  # address: (failures left, when)

    def count(self, address: str) -> int | None:
        """Returns the milliseconds to wait if the address is over its limit."""
        now, per_second = self._clock(), self._per_minute / 60
        with self._lock:
            left, counted_at = self._buckets.pop(address, (self._per_minute, now))
            left = min(self._per_minute, left + (now - counted_at) * per_second)
            is_within_limit = left >= 1
            if is_within_limit:
                left -= 1
            self._buckets[address] = (left, now)
            if len(self._buckets) > ADDRESSES_MAX:
                self._buckets.popitem(last=False)
        if is_within_limit:
            return None
        return int((1 - left) / per_second * 1000) + 1


@functools.cache
def failures() -> AuthFailures:
    return AuthFailures(per_minute=settings.ORBIT.auth_failures_per_minute, clock=time.monotonic)


def accepts_reference[View: Endpoint](
    method: Callable[[View, Request, str], HttpResponse],
) -> Callable[..., HttpResponse]:
    """Runs the method again with the task's ID if it was refused because `task_id` is a reference.

    The two look alike, and trying the ID first spares most requests the lookup.
    """

    @wraps(method)
    def with_reference(view: View, request: Request, task_id: str) -> HttpResponse:
        try:
            return method(view, request, task_id)
        except NotFound, IdempotencyConflict:
            # A repeated signal or replay that names the task by its reference causes a conflict instead of NotFound,
            # because the idempotency record of the first request has the task's own ID.
            found = references.resolve(view.principal.namespace_id, task_id)
            if found is None:
                raise
        view.resolved = {"reference": task_id, "task_id": found}
        return method(view, request, found)

    return with_reference
