"""Serves the schemas of the protocols for workers, storage nodes and subscribers."""

import hashlib
import json
from collections.abc import Callable
from functools import cache
from typing import Any

from django.http import HttpRequest, HttpResponse
from django.views.decorators.http import condition

from lifecycle_app.node_protocol.schema import node_asyncapi
from orbit_project.event_protocol import events_asyncapi
from tasks_app.api.responses.envelope import safe_only
from workers_app.protocol.schema import worker_asyncapi, worker_schema


def _document_view(document: Callable[[], dict[str, Any]], content_type: str) -> Callable[[HttpRequest], HttpResponse]:
    @cache
    def body() -> bytes:
        return json.dumps(document(), ensure_ascii=False, separators=(",", ":")).encode()

    @safe_only
    @condition(etag_func=lambda request: f'"{hashlib.sha256(body()).hexdigest()[:32]}"')
    def view(request: HttpRequest) -> HttpResponse:
        return HttpResponse(body(), content_type=content_type, headers={"Cache-Control": "no-cache"})

    return view


worker_json_schema = _document_view(worker_schema, "application/schema+json")
worker_asyncapi_document = _document_view(worker_asyncapi, "application/json")
node_asyncapi_document = _document_view(node_asyncapi, "application/json")
events_asyncapi_document = _document_view(events_asyncapi, "application/json")
