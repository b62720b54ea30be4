"""Admin pages that list intents and show the evidence for reconciling them."""

from typing import Any

from django.contrib import admin
from django.db.models import QuerySet
from django.http import HttpRequest, HttpResponse
from django.utils.translation import gettext, gettext_noop
from django.utils.translation import gettext_lazy as _

from lifecycle_app.admin.decisions import DECISION_ACTIONS, RETRY_DELETION, line, node_name
from lifecycle_app.admin.pages import status_label
from lifecycle_app.domain.reconciliation import Right as LifecycleRight
from lifecycle_app.domain.upkeep import DELETION_FAILED, failed_deletions, unknown_intents
from lifecycle_app.evidence import entries_of, may_have_lost_entries
from lifecycle_app.limits import EVIDENCE_LOOKUPS_MAX, EVIDENCE_REPORTS_MAX
from lifecycle_app.models import OperationIntent, StorageNode
from lifecycle_app.states import DisplayStatus, IntentState
from tasks_app.admin.access import filter_by_tenant
from tasks_app.admin.base import OrbitModelAdmin
from tasks_app.admin.dashboard import index
from tasks_app.admin.display import columns, error_messages
from tasks_app.admin.lists.filters import OnlyFilter
from tasks_app.admin.lists.paging import mark_indexed
from tasks_app.domain.operators.rights import Operator, Right

index.add_tile(
    "intents",
    _("Operations with an unknown outcome"),
    unknown_intents,
    "lifecycle_app.operationintent",
    "?state__exact=UNKNOWN",
    explanation=_("These download operations may or may not have reached the upstream."),
    is_optional=True,
)
index.add_tile(
    "deletions",
    _("Failed deletions"),
    failed_deletions,
    "lifecycle_app.operationintent",
    "?deletion_failed=1",
    explanation=_("A storage node could not delete the files of these downloads. Retry each deletion."),
    is_optional=True,
)
unknown_badge = index.badge_of("intents")
# Each must match the domain's wording exactly.
error_messages.register(
    gettext_noop("no such operation"),
    gettext_noop("no other storage node of the namespace is connected"),
    gettext_noop("no upstream is configured"),
    gettext_noop("lookup: Orbit cannot connect to the upstream"),
    gettext_noop("lookup: the upstream did not send a complete response"),
    gettext_noop("lookup: the upstream responded with status %(status)s"),
    gettext_noop("lookup: the upstream's response is not valid"),
    gettext_noop("lookup: the upstream's response is for a different gid"),
    gettext_noop("too many operations are waiting for the upstream; nothing was submitted"),
    gettext_noop("the operation has changed since it was read"),
    gettext_noop("the operation has no failed deletion to retry"),
)
_TONES = {IntentState.SUBMITTED: "success", IntentState.UNKNOWN: "warning", IntentState.DELETE_PENDING: "warning"}


def state_badge(intent: OperationIntent) -> str:
    state = IntentState(intent.state)
    return columns.badge(_TONES.get(state, "neutral"), state.label)


def _lists_all(request: HttpRequest) -> bool:
    """Whether to turn off the default filter, which would hide the matches of a search or of a chosen state."""
    is_search = bool(request.GET.get("q", "").strip())
    return is_search or request.GET.get(WaitingFilter.parameter_name) == "all" or "state__exact" in request.GET


class WaitingFilter(admin.SimpleListFilter):
    """By default, lists only the intents that may need an operator."""

    title = _("attention")
    parameter_name = "waiting"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, Any]]:
        return [("all", _("All operations"))]

    def choices(self, changelist: Any) -> Any:
        unfiltered, *others = super().choices(changelist)
        return [{**unfiltered, "display": gettext("Needs attention")}, *others]

    def queryset(self, request: HttpRequest, queryset: QuerySet[OperationIntent]) -> QuerySet[OperationIntent]:
        if _lists_all(request):
            return queryset
        return queryset.filter(state__in=[IntentState.UNKNOWN, IntentState.DELETE_PENDING])


class FailedDeletionFilter(OnlyFilter):
    title = _("Failed deletions")
    parameter_name = "deletion_failed"
    condition = DELETION_FAILED

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        if self.value() == "1":
            mark_indexed(request)  # This prevents a scan, which could miss some of those that the dashboard counts.
        return super().queryset(request, queryset)


class NodeFilter(admin.SimpleListFilter):
    title = _("storage node (unfinished operations)")
    parameter_name = "node"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, str]]:
        """Lists only the selected node, because there can be many nodes."""
        selected_nodes = filter_by_tenant(request, StorageNode.objects.filter(pk=self.value()), "namespace_id")
        return [(node.pk, node.name) for node in selected_nodes]

    def queryset(self, request: HttpRequest, queryset: QuerySet[OperationIntent]) -> QuerySet[OperationIntent]:
        if self.value() is None:
            return queryset
        return queryset.filter(task__storage_node=self.value()).exclude(task__status=DisplayStatus.COMPLETE.value)


@admin.register(OperationIntent)
class OperationIntentAdmin(OrbitModelAdmin):
    _SUMMARY_FIELDS = ("gid", "shown_state", "shown_status", "name", "requester", "storage_node")
    list_display = (*_SUMMARY_FIELDS, "namespace", "created")
    list_select_related = ("namespace__application", "task", "task__storage_node")
    list_filter = (WaitingFilter, FailedDeletionFilter, NodeFilter, "state")
    search_fields = ("=gid", "=operation_id", "=task__requester", "=task__name")
    unindexed_search = ("=task__name",)
    search_help_text = _("Search by exact gid, operation ID, requester or name.")
    payload_fields = ("evidence", "tombstone")
    object_actions = (RETRY_DELETION, *DECISION_ACTIONS)
    panel_template = "admin/lifecycle_app/operationintent/panel.html"
    list_before_template = "admin/lifecycle_app/operationintent/tabs.html"
    # The list is paged by this column. It follows creation time, so an update does not move an intent in the list.
    keyset = "operation_id"
    is_oldest_first = True

    created = columns.time_column("created_at", _("Created"))

    def changelist_view(self, request: HttpRequest, extra_context: dict[str, Any] | None = None) -> HttpResponse:
        return super().changelist_view(request, {"lists_all": _lists_all(request), **(extra_context or {})})

    def get_fields(self, request: HttpRequest, obj: Any = None) -> list[str]:
        return [
            *self._SUMMARY_FIELDS,
            *("operation_id", "delete_operation_id", "last_revision", "legacy", "quantity", "namespace"),
            *("owner_node_id", "owner_incarnation", "created_at", "submitted_at", "updated_at"),
        ]

    @admin.display(description=_("state"), ordering="state")
    def shown_state(self, intent: OperationIntent) -> str:
        return state_badge(intent)

    @admin.display(description=_("download status"))
    def shown_status(self, intent: OperationIntent) -> str:
        return "–" if intent.task is None else status_label(intent.task.status)

    @admin.display(description=_("name"))
    def name(self, intent: OperationIntent) -> str:
        return "–" if intent.task is None else intent.task.name

    @admin.display(description=_("requester"))
    def requester(self, intent: OperationIntent) -> str:
        return "–" if intent.task is None else intent.task.requester

    @admin.display(description=_("storage node"))
    def storage_node(self, intent: OperationIntent) -> str:
        return node_name(intent)

    def panel(self, target: OperationIntent, operator: Operator) -> dict[str, Any]:
        # An operator who decides about the intent needs all of the evidence.
        may_read = operator.may(Right.READ_PAYLOAD) or operator.may(LifecycleRight.RECONCILE)
        entries = entries_of(target.evidence)
        return {
            "heading": str(target.gid),
            "intent": target,
            "state": state_badge(target),
            "status": self.shown_status(target),
            "node": node_name(target),
            "evidence": [line(entry, may_read_payload=may_read) for entry in entries],
            "may_have_lost_entries": may_have_lost_entries(entries),
            "lookups_kept": EVIDENCE_LOOKUPS_MAX,
            "reports_kept": EVIDENCE_REPORTS_MAX,
        }
