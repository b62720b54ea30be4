"""The HTTP URLs of a node, collected from the apps."""

from django.contrib import admin
from django.urls import path
from django.views.generic import RedirectView

from lifecycle_app.api import urls as lifecycle_api
from orbit_project.operators_site.logins import one_time_login
from orbit_project.operators_site.prefix import set_language
from orbit_project.protocol_documents import (
    events_asyncapi_document,
    node_asyncapi_document,
    worker_asyncapi_document,
    worker_json_schema,
)
from tasks_app.api import urls as tasks_api
from workers_app import api as workers_api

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
