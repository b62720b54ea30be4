"""Serves the OpenAPI document, a page to browse it, and the list of errors."""

import functools
import hashlib
import json
from typing import Final

from django.http import HttpRequest, HttpResponse
from django.shortcuts import render
from django.utils.http import parse_etags
from drf_spectacular.generators import SchemaGenerator
from drf_spectacular.views import SpectacularSwaggerSplitView

from tasks_app.api.errors import STATUS, safe_only

_REPEAT_LATER: Final = "Repeat the same request with the same key after `retry_after_ms`."
# code: (what it means, what to do)
_GUIDE: Final = {
    "INVALID_ARGUMENT": ("The request breaks a rule.", "Read `details`; fix the request; do not repeat it as it is."),
    "UNAUTHENTICATED": ("No credential, or one that is unknown, expired or revoked.", "Send a valid bearer token."),
    "PERMISSION_DENIED": (
        "The credential lacks the action, or the queue is outside its scope.",
        "Use a credential that may; `details` name the action or the queue.",
    ),
    "NOT_FOUND": ("No such object in this namespace.", "Check the id and the namespace of the credential."),
    "METHOD_NOT_ALLOWED": ("The path does not know this method.", "See `Allow`."),
    "IDEMPOTENCY_CONFLICT": (
        "The idempotency key was used with other content.",
        "Nothing was written. Find out which request was the first; a new key makes a new task.",
    ),
    "REVISION_CONFLICT": ("The object changed since the revision that was seen.", "Look again, decide again."),
    "FAILED_PRECONDITION": ("The object is not in a state that allows this.", "Look at the object."),
    "ALREADY_EXISTS": ("It exists already.", "`details` name what exists."),
    "PAYLOAD_TOO_LARGE": ("The body, or a document in it, is larger than its limit.", "Keep large data elsewhere."),
    "UNSUPPORTED_MEDIA_TYPE": ("A body is JSON, without a content encoding.", "Send `Content-Type: application/json`."),
    "QUEUE_FULL": ("The queue has as many unfinished tasks as it may.", _REPEAT_LATER),
    "APPLICATION_FULL": ("The application has as many unfinished tasks as it may.", _REPEAT_LATER),
    "QUOTA_EXCEEDED": ("The quota of this period is used up.", "Repeat after `retry_after_ms`."),
    "RATE_LIMITED": ("Too many failing authentications from this address.", "Fix the credential, then retry at once."),
    "INTERNAL": ("A fault of Orbit's.", "Repeat the same request with the same key; report `request_id`."),
    "UPSTREAM_FAILED": ("The upstream did not do what was asked.", "Look at the operation."),
    "UNAVAILABLE": (
        "The outcome could not be learned, or the node cannot answer now.",
        "Repeat the same request with the same key: the answer tells what happened.",
    ),
}


@functools.cache
def openapi_document() -> bytes:
    """The OpenAPI 3.1 document of this process; its URLs never change while it runs."""
    document = SchemaGenerator().get_schema(request=None, public=True)
    return json.dumps(document, ensure_ascii=False, separators=(",", ":")).encode()


@safe_only
def openapi(request: HttpRequest) -> HttpResponse:
    body = openapi_document()
    etag = f'"{hashlib.sha256(body).hexdigest()[:32]}"'
    if etag in parse_etags(request.headers.get("If-None-Match", "")):
        return HttpResponse(status=304, headers={"ETag": etag})
    return HttpResponse(body, content_type="application/json", headers={"ETag": etag, "Cache-Control": "no-cache"})


class SwaggerPage(SpectacularSwaggerSplitView):
    """Loads its scripts and styles from this server's static files; none is inline."""

    url = "/v1/openapi.json"
    template_name = "tasks_app/docs/swagger.html"


@safe_only
def errors_page(request: HttpRequest) -> HttpResponse:
    rows = [(code, STATUS[code], meaning, advice) for code, (meaning, advice) in _GUIDE.items()]
    return render(request, "tasks_app/docs/errors.html", {"rows": rows})
