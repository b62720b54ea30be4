"""Serves the OpenAPI document, a page to browse it, and the list of errors."""

import functools
import hashlib
import json
import threading
from typing import Final

from django.http import HttpRequest, HttpResponse
from django.shortcuts import render
from django.urls import get_script_prefix
from django.utils.http import parse_etags
from drf_spectacular.generators import SchemaGenerator
from drf_spectacular.views import SpectacularSwaggerSplitView

from tasks_app.api.description.openapi import public_part
from tasks_app.api.responses.envelope import STATUS, safe_only
from tasks_app.wire.json_schema import Schema

_REPEAT_LATER: Final = "Repeat the same request with the same key after `retry_after_ms`."
# code: (what it means, what to do)
ERROR_GUIDE: Final = {
    "INVALID_ARGUMENT": ("The request is invalid.", "Fix the problem described in `details` before you retry."),
    "UNAUTHENTICATED": ("The credential is missing, unknown, expired or revoked.", "Send a valid bearer token."),
    "PERMISSION_DENIED": (
        "The credential lacks the action, or the queue is outside its scope.",
        "Use a credential with the action or queue named in `details`.",
    ),
    "NOT_FOUND": ("The object does not exist in this namespace.", "Check the id and the namespace of the credential."),
    "METHOD_NOT_ALLOWED": ("The path does not support this HTTP method.", "Use a method listed in the `Allow` header."),
    "IDEMPOTENCY_CONFLICT": (
        "The idempotency key was already used with different content.",
        "Nothing was written. Check which request used the key first. A new key creates a new task.",
    ),
    "REVISION_CONFLICT": (
        "The object has changed since the revision that you sent.",
        "Fetch the object again, and retry if the change still applies.",
    ),
    "FAILED_PRECONDITION": (
        "The object's current state does not allow this action.",
        "Fetch the object and check its state.",
    ),
    "ALREADY_EXISTS": ("The object already exists.", "See `details` for the existing object."),
    "PAYLOAD_TOO_LARGE": (
        "The request body, or a JSON value in it, exceeds its size limit.",
        "Store the data elsewhere and send its location, such as a URL.",
    ),
    "UNSUPPORTED_MEDIA_TYPE": (
        "The request body must be JSON, without a content encoding.",
        "Send `Content-Type: application/json`.",
    ),
    "QUEUE_FULL": ("The queue has reached its limit of unfinished tasks.", _REPEAT_LATER),
    "APPLICATION_FULL": ("The application has reached its limit of unfinished tasks.", _REPEAT_LATER),
    "QUOTA_EXCEEDED": ("The quota for the current period is exhausted.", "Retry after `retry_after_ms`."),
    "RATE_LIMITED": (
        "Too many failed authentication attempts came from this address.",
        "Fix the credential, then retry. You do not need to wait.",
    ),
    "INTERNAL": (
        "An internal error occurred in Orbit.",
        "Repeat the same request with the same key; report `request_id`.",
    ),
    "UPSTREAM_FAILED": ("The call to the upstream failed or was rejected.", "Fetch the operation and check its state."),
    "UNAVAILABLE": (
        "The outcome is unknown, or the node is temporarily unavailable.",
        "Repeat the same request with the same key. The response reports the outcome.",
    ),
}


_generating = threading.Lock()  # drf-spectacular's generator changes shared state, and is not thread-safe


def openapi_document() -> bytes:
    with _generating:
        return _public_document()


@functools.cache
def _public_document() -> bytes:
    return _encode(public_part(full_document()))


def full_document() -> Schema:
    return dict(json.loads(_encode(SchemaGenerator().get_schema(request=None, public=True))))


def _encode(document: object) -> bytes:
    return json.dumps(document, ensure_ascii=False, separators=(",", ":")).encode()


@safe_only
def openapi(request: HttpRequest) -> HttpResponse:
    body = openapi_document()
    # If Orbit is served below a path prefix, clients must put that prefix before the document's paths.
    if prefix := get_script_prefix().rstrip("/"):
        document = json.loads(body)
        document["servers"][0]["url"] = prefix
        body = _encode(document)
    etag = f'"{hashlib.sha256(body).hexdigest()[:32]}"'
    if etag in parse_etags(request.headers.get("If-None-Match", "")):
        return HttpResponse(status=304, headers={"ETag": etag})
    return HttpResponse(body, content_type="application/json", headers={"ETag": etag, "Cache-Control": "no-cache"})


class SwaggerPage(SpectacularSwaggerSplitView):
    url_name = "openapi"
    template_name = "tasks_app/docs/swagger.html"


@safe_only
def errors_page(request: HttpRequest) -> HttpResponse:
    rows = [(code, STATUS[code], meaning, advice) for code, (meaning, advice) in ERROR_GUIDE.items()]
    return render(request, "tasks_app/docs/errors.html", {"rows": rows})
