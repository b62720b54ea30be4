"""Builds the envelope of every response below `/v1`, and turns exceptions into error responses.

`refuse` takes any exception, and logs and counts it. `refusal_response` only builds the response.
"""

import functools
import json
import logging
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from django.core.exceptions import RequestDataTooBig, SuspiciousOperation
from django.http import Http404, HttpRequest, HttpResponse
from django.http.request import UnreadablePostError
from django.views import defaults
from django.views.decorators.csrf import csrf_exempt

from tasks_app import errors
from tasks_app.api.requests.context import context_of
from tasks_app.databases.transactions import CommitOutcomeUnknown, is_database_unavailable
from tasks_app.errors import OrbitError
from tasks_app.observability import telemetry

# `json.dumps` cannot embed raw text, so `dump` writes this mark and an index, and then replaces them. The mark is a
# lone surrogate, which Orbit's parsers and the databases refuse, so no real string can be mistaken for it.
_RAW_MARK = "\udfff"
_RAW_PLACEHOLDER = re.compile(f'"{_RAW_MARK}([0-9]+)"')

logger = logging.getLogger("orbit.api")

JSON: Final = "application/json"
View = Callable[[HttpRequest], HttpResponse]

STATUS: Final[Mapping[str, int]] = {
    "INVALID_ARGUMENT": 400,
    "UNAUTHENTICATED": 401,
    "PERMISSION_DENIED": 403,
    "NOT_FOUND": 404,
    "METHOD_NOT_ALLOWED": 405,
    "IDEMPOTENCY_CONFLICT": 409,
    "REVISION_CONFLICT": 409,
    "FAILED_PRECONDITION": 409,
    "ALREADY_EXISTS": 409,
    "PAYLOAD_TOO_LARGE": 413,
    "UNSUPPORTED_MEDIA_TYPE": 415,
    "QUEUE_FULL": 429,
    "APPLICATION_FULL": 429,
    "QUOTA_EXCEEDED": 429,
    "RATE_LIMITED": 429,
    "INTERNAL": 500,
    "UPSTREAM_FAILED": 502,
    "UNAVAILABLE": 503,
}


@dataclass(frozen=True)
class RawJson:
    """JSON text that is embedded in a response verbatim, so that users' JSON is sent exactly as it was stored."""

    text: str


def success(request_id: str, data: bytes) -> bytes:
    return b'{"request_id":"%s","data":%s}' % (request_id.encode("ascii"), data)


def failure(request_id: str, error: OrbitError) -> bytes:
    return dump({"request_id": request_id, "error": error.as_json()})


def dump(document: Any) -> bytes:
    texts: list[str] = []

    def placeholder(value: Any) -> str:
        if not isinstance(value, RawJson):
            raise TypeError(f"{type(value).__name__} cannot be serialized in a response")
        texts.append(value.text)
        return f"{_RAW_MARK}{len(texts) - 1}"

    text = json.dumps(document, ensure_ascii=False, separators=(",", ":"), allow_nan=False, default=placeholder)
    if texts:
        text = _RAW_PLACEHOLDER.sub(lambda match: texts[int(match[1])], text)
    return text.encode("utf-8")


def refuse(request: HttpRequest, exception: Exception) -> HttpResponse:
    error = _translated(exception)
    if isinstance(error, errors.Internal):
        logger.error(
            "request failed with an internal error",
            exc_info=exception,
            extra={"request_id": context_of(request).request_id},
        )
    if is_database_unavailable(exception):
        telemetry.database_failed("request", exception)
    telemetry.api_refused(error.code)
    return refusal_response(request, error)


def refusal_response(request: HttpRequest, error: errors.OrbitError) -> HttpResponse:
    status = STATUS[error.code]
    response = HttpResponse(failure(context_of(request).request_id, error), status=status, content_type=JSON)
    response["Cache-Control"] = "no-store"
    response._has_been_logged = True  # type: ignore[attr-defined]  # or Django logs a warning for each refusal
    if error.retry_after_ms is not None and status in (429, 503):
        response["Retry-After"] = str(-(-error.retry_after_ms // 1000))
    if status == 401:  # RFC 6750 asks for an error code only if the request had a credential.
        has_credential = "HTTP_AUTHORIZATION" in request.META
        response["WWW-Authenticate"] = 'Bearer error="invalid_token"' if has_credential else "Bearer"
    if status == 415:
        response["Accept"] = JSON
    return response


def _translated(exception: Exception) -> errors.OrbitError:
    if isinstance(exception, errors.OrbitError):
        return exception
    if isinstance(exception, CommitOutcomeUnknown):
        return errors.Unavailable()
    if is_database_unavailable(exception):
        return errors.Unavailable("the database is unavailable; repeat the same request")
    if isinstance(exception, RequestDataTooBig):
        return errors.PayloadTooLarge()
    if isinstance(exception, UnreadablePostError):
        return errors.InvalidArgument("the body is shorter than its Content-Length")
    if isinstance(exception, Http404):
        return errors.NotFound()
    if isinstance(exception, SuspiciousOperation):
        return errors.InvalidArgument("the request is malformed")
    return errors.Internal()


def is_api(request: HttpRequest) -> bool:
    return request.path_info == "/v1" or request.path_info.startswith("/v1/")


def safe_only(view: View) -> View:
    """Allows only GET and HEAD. Other methods get the API's 405 response instead of Django's CSRF failure."""

    @functools.wraps(view)
    def guarded(request: HttpRequest) -> HttpResponse:
        if request.method in ("GET", "HEAD"):
            return view(request)
        response = refusal_response(request, errors.MethodNotAllowed())
        response["Allow"] = "GET, HEAD"
        return response

    return csrf_exempt(guarded)


@csrf_exempt
def unknown_path(request: HttpRequest) -> HttpResponse:
    return refusal_response(request, errors.NotFound("no such path"))


@csrf_exempt
def unserved_socket(request: HttpRequest) -> HttpResponse:
    """Explains that a WebSocket's path is not served here. A server with the matching role answers before Django."""
    message = "this server does not serve this WebSocket: connect to `manage.py orbit_serve` with the matching role"
    return refusal_response(request, errors.NotFound(message))


def bad_request(request: HttpRequest, exception: Exception) -> HttpResponse:
    return refuse(request, exception) if is_api(request) else defaults.bad_request(request, exception)


def permission_denied(request: HttpRequest, exception: Exception) -> HttpResponse:
    if is_api(request):
        return refusal_response(request, errors.PermissionDenied())
    return defaults.permission_denied(request, exception)


def page_not_found(request: HttpRequest, exception: Exception) -> HttpResponse:
    return unknown_path(request) if is_api(request) else defaults.page_not_found(request, exception)


def server_error(request: HttpRequest) -> HttpResponse:
    # Django has logged the exception before it asks for this page.
    return refusal_response(request, errors.Internal()) if is_api(request) else defaults.server_error(request)
