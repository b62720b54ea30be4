"""The HTTP URLs of a node: those of the apps, and the schemas of the protocols."""

import hashlib
import json
from collections.abc import Callable
from functools import cache
from typing import Any

from django.contrib import admin
from django.http import HttpRequest, HttpResponse
from django.urls import path
from django.views.decorators.http import condition
from django.views.generic import RedirectView

from lifecycle_app.api import urls as lifecycle_api
from lifecycle_app.node_protocol.schema import node_asyncapi
from orbit_project.event_protocol import events_asyncapi
from orbit_project.operators_site.logins import one_time_login
from orbit_project.operators_site.prefix import set_language
from tasks_app.api import urls as tasks_api
from tasks_app.api.responses.envelope import safe_only
from workers_app import api as workers_api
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

urlpatterns = [
    path("", RedirectView.as_view(pattern_name="admin:index")),
    path("admin", RedirectView.as_view(pattern_name="admin:index")),  # APPEND_SLASH is off, because of the API
    path("admin/one-time-login", one_time_login, name="one-time-login"),
    path("admin/i18n/setlang/", set_language, name="set_language"),
    path("admin/", admin.site.urls),
    *tasks_api.urlpatterns,
    *workers_api.urlpatterns,
    *lifecycle_api.urlpatterns,
    path("v1/worker-schema.json", worker_json_schema),
    path("v1/worker-asyncapi.json", worker_asyncapi_document),
    path("v1/node-asyncapi.json", node_asyncapi_document),
    path("v1/events-asyncapi.json", events_asyncapi_document),
    *tasks_api.unknown,  # last, so that unknown paths under /v1 get the JSON envelope
]

handler400 = "tasks_app.api.responses.envelope.bad_request"
handler403 = "tasks_app.api.responses.envelope.permission_denied"
handler404 = "tasks_app.api.responses.envelope.page_not_found"
handler500 = "tasks_app.api.responses.envelope.server_error"
