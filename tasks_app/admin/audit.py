"""Admin pages of the audit log, with search and export as CSV or JSON Lines."""

import csv
import json
from collections.abc import Iterator
from datetime import datetime
from types import SimpleNamespace
from typing import Any, Final

from django.contrib import admin
from django.core.exceptions import PermissionDenied
from django.db.models import QuerySet
from django.http import Http404, HttpRequest, StreamingHttpResponse
from django.utils.translation import gettext_lazy as _
from django.views.decorators.http import require_GET

from tasks_app.admin import filters
from tasks_app.admin.actions import operator_of_request
from tasks_app.admin.base import OrbitModelAdmin, Route
from tasks_app.admin.control_characters import escape_controls
from tasks_app.admin.json_viewer import with_member_hidden
from tasks_app.admin.paging import mark_indexed
from tasks_app.domain.operators.rights import Right
from tasks_app.domain.reports import attention
from tasks_app.models import ActorKind, AuditEntry

EXPORTED_COLUMNS: Final = tuple(field.attname for field in AuditEntry._meta.fields)
_CONTENT_TYPES: Final = {"csv": "text/csv; charset=utf-8", "jsonl": "application/x-ndjson"}
_PAGE: Final = 500
_SPREADSHEET_FORMULA: Final = ("=", "+", "-", "@", "\t", "\r")


class ActorKindFilter(admin.SimpleListFilter):
    """Entries of users and commands are rare among millions of credentials' entries, so their index finds them."""

    title = _("actor kind")
    parameter_name = "actor_kind__exact"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, Any]]:
        return [(value, _(label)) for value, label in ActorKind.choices]

    def queryset(self, request: HttpRequest, queryset: QuerySet[AuditEntry]) -> QuerySet[AuditEntry]:
        if self.value() not in ActorKind.values:
            return queryset
        if self.value() in (ActorKind.USER, ActorKind.COMMAND):
            mark_indexed(request)
        return queryset.filter(actor_kind=self.value())


@admin.register(AuditEntry)
class AuditEntryAdmin(OrbitModelAdmin):
    list_display = ("created_at", "actor_kind", "actor", "action", "object_type", "object_id", "reason")
    list_filter = (ActorKindFilter, filters.MadeFilter)
    search_fields = ("=audit_id", "=object_id", "=actor", "=action", "=request_id")
    search_help_text = _("The id of what was acted on, a user or credential, an action or a request id, whole")
    unindexed_search = ("=actor", "=action", "=request_id")
    payload_members = {"data": "answer"}  # the response of the lifecycle upstream
    list_before_template = "orbit/audit_export.html"

    def find(self, request: HttpRequest, term: str) -> list[Any]:
        """Entries of users and commands come first, however old they are."""
        return attention.done_by_people(term) or super().find(request, term)

    def routes(self) -> list[Route]:
        return [("export/<slug:form>/", require_GET(self.export_view), "tasks_app_auditentry_export")]

    def export_view(self, request: HttpRequest, form: str) -> StreamingHttpResponse:
        """Everything that the list shows under the same search and filters, oldest first."""
        operator = operator_of_request(request)
        if not operator.may(Right.EXPORT_AUDIT):
            raise PermissionDenied
        if form not in _CONTENT_TYPES:
            raise Http404
        rows = _rows(self.listed(request))
        if not operator.may(Right.READ_PAYLOAD):
            rows = ({**row, "data": with_member_hidden(row["data"], self.payload_members["data"])} for row in rows)
        lines = _csv_lines(rows) if form == "csv" else map(_json_line, rows)
        headers = {"Content-Disposition": f'attachment; filename="orbit-audit.{form}"'}
        return StreamingHttpResponse(lines, content_type=_CONTENT_TYPES[form], headers=headers)


def _rows(listed: QuerySet[AuditEntry]) -> Iterator[dict[str, Any]]:
    last = ""
    while rows := list(listed.filter(audit_id__gt=last).order_by("audit_id").values(*EXPORTED_COLUMNS)[:_PAGE]):
        yield from rows
        last = rows[-1]["audit_id"]


def _csv_lines(rows: Iterator[dict[str, Any]]) -> Iterator[str]:
    writer = csv.writer(SimpleNamespace(write=lambda line: line))  # `writerow` returns what `write` returns
    yield writer.writerow(EXPORTED_COLUMNS)
    for row in rows:
        yield writer.writerow([_safe_cell(row[name]) for name in EXPORTED_COLUMNS])


def _safe_cell(value: Any) -> str:
    """Text that a spreadsheet would run as a formula is marked as text: reasons come from people and programs."""
    text = "" if value is None else value.isoformat() if hasattr(value, "isoformat") else str(value)
    return f"'{text}" if text.startswith(_SPREADSHEET_FORMULA) else text


def _json_line(row: dict[str, Any]) -> str:
    return escape_controls(json.dumps(row, ensure_ascii=False, default=datetime.isoformat)) + "\n"
