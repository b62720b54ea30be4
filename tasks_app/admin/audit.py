"""Admin pages of the audit log, with search and export."""

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any, Final

from django.apps import apps
from django.contrib import admin
from django.core.exceptions import PermissionDenied
from django.db.models import F, Q, QuerySet
from django.db.models.functions import Coalesce
from django.http import Http404, HttpRequest, StreamingHttpResponse
from django.utils.html import format_html
from django.utils.text import capfirst
from django.utils.translation import gettext_lazy as _
from django.views.decorators.http import require_GET

from tasks_app.admin.access import filter_by_tenant
from tasks_app.admin.base import OrbitModelAdmin, Route
from tasks_app.admin.display import columns, key_links
from tasks_app.admin.display.columns import clipped
from tasks_app.admin.display.json_viewer import with_member_hidden
from tasks_app.admin.forms.actions import operator_of_request
from tasks_app.admin.links import link_to
from tasks_app.admin.lists import export, filters
from tasks_app.admin.lists.paging import mark_indexed
from tasks_app.admin.lists.search import actor_named
from tasks_app.domain import audit
from tasks_app.domain.operators.rights import Right
from tasks_app.models import ActorKind, AuditEntry, Queue

EXPORTED_COLUMNS: Final = tuple(field.attname for field in AuditEntry._meta.fields)

# By an entry's `object_type`: the model of such objects, and the lookup or expression that gives their name.
_TYPES: Final[dict[str, tuple[str, str | Coalesce]]] = {
    "application": ("tasks_app.Application", "name"),
    "bulk": ("tasks_app.BulkOperation", "bulk_id"),
    "credential": ("tasks_app.Credential", "name"),
    "handler": ("tasks_app.Handler", "handler"),
    "namespace": ("tasks_app.Namespace", "name"),
    # Deleting a plan frees its name, which is then kept in `deleted_name`.
    "plan": ("tasks_app.Plan", Coalesce("deleted_name", "name")),
    "queue": ("tasks_app.Queue", "name"),
    "task": ("tasks_app.Task", "handler__handler"),
    "webhook": ("tasks_app.Webhook", "name"),
    "worker_session": ("workers_app.WorkerSession", "worker_name"),
}
# The labels of the object types that have no admin page.
_OTHER_TYPES: Final = {
    "database": _("Database"),
    "export": _("Export"),
    "operation": _("operation"),
    "operator": _("Operator"),
    "user": _("User"),
}

Reference = tuple[str, str]  # object type, ID


class ActorKindFilter(admin.SimpleListFilter):
    # Most entries come from credentials. Those of users and commands are rare, so an index finds them quickly.

    title = _("actor type")
    parameter_name = "actor_kind__exact"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, Any]]:
        return list(model_admin.opts.get_field("actor_kind").choices)

    def queryset(self, request: HttpRequest, queryset: QuerySet[AuditEntry]) -> QuerySet[AuditEntry]:
        if self.value() not in ActorKind.values:
            return queryset
        if self.value() in (ActorKind.USER, ActorKind.COMMAND):
            mark_indexed(request)  # An index serves this filter, so the list need not limit the rows that it scans.
        return queryset.filter(actor_kind=self.value())


@admin.register(AuditEntry)
class AuditEntryAdmin(OrbitModelAdmin):
    is_large = True
    list_display = ("time", "shown_action", "shown_object", "shown_actor", "reason")
    list_select_related = ("namespace__application",)
    list_filter = (ActorKindFilter, filters.CreatedFilter)
    list_filter_submit = True
    search_fields = ("=audit_id", "=object_id", "=actor", "=action", "=reason", "=request_id")
    search_help_text = _("Exact object name or ID, fairness key, username, credential ID, action, reason or request ID")
    unindexed_search = ("=actor", "=action", "=reason", "=request_id")
    indexed_search_label = _("Object, or changes by users and commands")
    # `data["answer"]` is the response of the external service that `lifecycle_app` calls. Only users who may read
    # payloads see it.
    payload_members = {"data": "answer"}
    list_before_template = "orbit/audit_export.html"

    def get_changelist_instance(self, request: HttpRequest) -> Any:
        change_list = super().get_changelist_instance(request)
        entries = change_list.result_list
        objects = {(entry.object_type, entry.object_id) for entry in entries}
        objects |= {("credential", entry.actor) for entry in entries if entry.actor_kind == ActorKind.CREDENTIAL}
        links = reference_links(request, objects)
        for entry in entries:
            entry.object_link = links.get((entry.object_type, entry.object_id))
            is_credential = entry.actor_kind == ActorKind.CREDENTIAL
            entry.actor_link = links.get(("credential", entry.actor)) if is_credential else None
        return change_list

    @admin.display(description=_("Time"))
    def time(self, entry: AuditEntry) -> str:
        return format_html('<span class="orbit-time">{}</span>', columns.exact_time(entry.created_at))

    @admin.display(description=_("Action"))
    def shown_action(self, entry: AuditEntry) -> str:
        return format_html('<span class="orbit-mono">{}</span>', entry.action)

    @admin.display(description=_("Object"))
    def shown_object(self, entry: Any) -> str:
        name = entry.object_link or clipped(entry.object_id)
        kind = type_label(entry.object_type)
        if (key := _fairness_key(entry)) is not None:
            key_name = (
                link_to(key_links.page(entry.object_id, key), clipped(key)) if entry.object_link else clipped(key)
            )
            name, kind = format_html("{}{}", name, key_name), str(_("Fairness key"))
        return _with_caption(name, f"{kind} · {entry.namespace}" if entry.namespace and entry.shows_namespace else kind)

    @admin.display(description=_("Actor"))
    def shown_actor(self, entry: Any) -> str:
        return _with_caption(entry.actor_link or clipped(entry.actor), entry.get_actor_kind_display())

    def indexed_conditions(self, request: HttpRequest, term: str) -> list[Q]:
        """Also matches an object's name, a fairness key, and the actor or action of a user or command.

        The entries of users and commands are few, and the index of actor kinds finds them. A key's entries are among
        those of its queue.
        """
        by_people = Q(actor_kind__in=[ActorKind.USER, ActorKind.COMMAND]) & (actor_named(term) | Q(action=term))
        queue_ids = filter_by_tenant(request, Queue.objects.all(), "application_id").values_list("pk", flat=True)
        by_key = Q(audit.about_key(term), object_id__in=list(queue_ids))
        return [*super().indexed_conditions(request, term), by_people, by_key, *about_named(request, term)]

    def routes(self) -> list[Route]:
        return [("export/<slug:form>/", require_GET(self.export_view), "tasks_app_auditentry_export")]

    def export_view(self, request: HttpRequest, form: str) -> StreamingHttpResponse:
        operator = operator_of_request(request)
        if not operator.may(Right.EXPORT_AUDIT):
            raise PermissionDenied
        if form not in export.CONTENT_TYPES:
            raise Http404
        rows: Iterator[export.Row] = chain.from_iterable(self.matching(request, *EXPORTED_COLUMNS))
        if not operator.may(Right.READ_PAYLOAD):
            rows = ({**row, "data": with_member_hidden(row["data"], self.payload_members["data"])} for row in rows)
        return export.download(rows, EXPORTED_COLUMNS, name="orbit-audit", file_format=form)


def _fairness_key(entry: AuditEntry) -> str | None:
    return json.loads(entry.data).get("key") if entry.object_type == "queue" and entry.data else None


def _with_caption(name: str, caption: str) -> str:
    return format_html(
        '<div class="orbit-lines">{}<span class="orbit-line-more">{}</span></div>', name, clipped(caption)
    )


def reference_links(request: HttpRequest, references: Iterable[Reference]) -> dict[Reference, str]:
    """Returns an HTML link for each object that still exists and that the user may see."""
    ids_by_type = defaultdict(set)
    for object_type, object_id in references:
        ids_by_type[object_type].add(object_id)
    found: dict[Reference, str] = {}
    for object_type in ids_by_type.keys() & _TYPES.keys():
        model_name, name_lookup = _TYPES[object_type]
        page: Any = admin.site.get_model_admin(apps.get_model(model_name))
        if not page.has_view_permission(request):
            continue
        # The model admin's queryset has only the rows of the user's tenants.
        rows = page.get_queryset(request).filter(pk__in=ids_by_type[object_type]).order_by()
        for pk, name in rows.values_list("pk", name_lookup):
            found[object_type, str(pk)] = link_to(page.address("change", pk), clipped(name or pk))
    return found


def about_named(request: HttpRequest, name: str) -> list[Q]:
    """Matches the entries about objects with this name. Large tables, such as that of tasks, are not read."""
    conditions = []
    for object_type in _TYPES.keys() - {"bulk", "task", "worker_session"}:
        model_name, name_lookup = _TYPES[object_type]
        page: Any = admin.site.get_model_admin(apps.get_model(model_name))
        if page.has_view_permission(request):
            shown = F(name_lookup) if isinstance(name_lookup, str) else name_lookup
            rows = page.get_queryset(request).alias(shown=shown).filter(shown=name)
            if ids := [str(pk) for pk in rows.order_by().values_list("pk", flat=True)]:
                conditions.append(Q(object_type=object_type, object_id__in=ids))
    return conditions


def type_label(object_type: str) -> str:
    if object_type not in _TYPES:
        return str(capfirst(_OTHER_TYPES.get(object_type, object_type)))
    return str(capfirst(apps.get_model(_TYPES[object_type][0])._meta.verbose_name))
