"""Admin pages of the audit log, with search and export as CSV or JSON Lines."""

from collections.abc import Iterator
from itertools import chain
from typing import Any, Final

from django.contrib import admin
from django.core.exceptions import PermissionDenied
from django.db.models import Q, QuerySet
from django.http import Http404, HttpRequest, StreamingHttpResponse
from django.utils.translation import gettext_lazy as _
from django.views.decorators.http import require_GET

from tasks_app.admin import export, filters
from tasks_app.admin.actions import operator_of_request
from tasks_app.admin.base import OrbitModelAdmin, Route
from tasks_app.admin.json_viewer import with_member_hidden
from tasks_app.admin.paging import mark_indexed
from tasks_app.domain.operators.rights import Right
from tasks_app.models import ActorKind, AuditEntry

EXPORTED_COLUMNS: Final = tuple(field.attname for field in AuditEntry._meta.fields)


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
    indexed_search_label = _("Object ID, or changes by users and commands")
    payload_members = {"data": "answer"}  # the response of the lifecycle upstream
    list_before_template = "orbit/audit_export.html"

    def indexed_conditions(self, request: HttpRequest, term: str) -> list[Q]:
        """Entries of users and commands have their own index, so a search finds them however old they are."""
        by_people = Q(actor_kind__in=[ActorKind.USER, ActorKind.COMMAND]) & (Q(actor=term) | Q(action=term))
        return [*super().indexed_conditions(request, term), by_people]

    def routes(self) -> list[Route]:
        return [("export/<slug:form>/", require_GET(self.export_view), "tasks_app_auditentry_export")]

    def export_view(self, request: HttpRequest, form: str) -> StreamingHttpResponse:
        """Everything that the list shows under the same search and filters, oldest first."""
        operator = operator_of_request(request)
        if not operator.may(Right.EXPORT_AUDIT):
            raise PermissionDenied
        if form not in export.CONTENT_TYPES:
            raise Http404
        rows: Iterator[export.Row] = chain.from_iterable(self.matching(request, *EXPORTED_COLUMNS))
        if not operator.may(Right.READ_PAYLOAD):
            rows = ({**row, "data": with_member_hidden(row["data"], self.payload_members["data"])} for row in rows)
        return export.download(rows, EXPORTED_COLUMNS, name="orbit-audit", file_format=form)
