"""The read-only admin pages of the smaller tables."""

from typing import Any

from django.contrib import admin
from django.db.models import Q, QuerySet
from django.http import HttpRequest
from django.utils.translation import gettext_lazy as _

from tasks_app import models
from tasks_app.admin.access import NO_TENANT
from tasks_app.admin.base import OrbitModelAdmin
from tasks_app.admin.display import calls, columns
from tasks_app.admin.forms.actions import AdminActions
from tasks_app.admin.lists import filters
from tasks_app.domain.operators.rights import Operator, Right
from tasks_app.domain.reports.attention import SILENT_NODE_SECONDS
from tasks_app.instants import US_PER_SECOND, from_datetime
from tasks_app.states import HOLDS_RESOURCE_KEY

HOLDERS_SHOWN_MAX = 100
NAMESPACE_ACTIONS = AdminActions()
_RUN_TONES = {"ACCEPTED": "success", "REFUSED": "danger"}
_NODE_TONES = {"STARTING": "info", "SERVING": "success", "DRAINING": "warning", "STOPPED": "neutral"}


@admin.register(models.CredentialQueue)
class CredentialQueueAdmin(OrbitModelAdmin):
    tenant_path = "credential__namespace_id"
    list_display = ("credential_name", "queue")
    list_select_related = ("credential", "queue__namespace__application")

    @admin.display(description=_("Credential"))
    def credential_name(self, row: models.CredentialQueue) -> str:
        """Leaves out the start of the token, which needs the permission to view credentials."""
        return row.credential.name or row.credential_id


class InUseFilter(filters.OnlyFilter):
    title = _("in use")
    parameter_name = "is_held"
    condition = Q(held__gt=0)  # `held` counts the permits in use.


@admin.register(models.ResourceKey)
class ResourceKeyAdmin(OrbitModelAdmin):
    list_display = ("resource_key", "namespace", "held", "recheck_at")
    list_filter = (InUseFilter,)
    search_fields = ("=resource_key",)
    search_help_text = _("Exact resource key")
    panel_template = "orbit/resource_key.html"

    def panel(self, target: models.ResourceKey, operator: Operator) -> dict[str, Any]:
        holders = models.Task.objects.filter(resource=target, state__in=sorted(HOLDS_RESOURCE_KEY)).order_by("task_id")
        with_payloads = calls.with_payload_start(holders, may_read=operator.may(Right.READ_PAYLOAD))
        first_holders = with_payloads.select_related("queue", "handler")[:HOLDERS_SHOWN_MAX]
        return {"holders": calls.with_calls(first_holders), "holder_count": holders.count()}


@admin.register(models.EventHead)
class EventHeadAdmin(OrbitModelAdmin):
    list_display = ("namespace", "position")


@admin.register(models.PlanVersion)
class PlanVersionAdmin(OrbitModelAdmin):
    tenant_path = "plan__namespace_id"
    list_display = ("plan", "version", "created_at")
    payload_fields = ("definition",)


@admin.register(models.PlanFiring)
class PlanFiringAdmin(OrbitModelAdmin):
    tenant_path = "plan__namespace_id"
    list_display = ("plan", "fire_time", "shown_status", "version", "task_id")
    list_filter = ("status",)

    @admin.display(description=_("Status"))
    def shown_status(self, run: models.PlanFiring) -> str:
        return columns.badge(_RUN_TONES.get(run.status, "warning"), run.get_status_display())


class UnresponsiveNodeFilter(filters.UnresponsiveFilter):
    heartbeat = "heartbeat_at"
    condition = ~Q(state=models.NodeState.STOPPED)


@admin.register(models.Node)
class NodeAdmin(OrbitModelAdmin):
    tenant_path = NO_TENANT
    list_display = ("node_id", "status", "last_sign", "roles", "version", "connections", "started")
    list_filter = (UnresponsiveNodeFilter,)

    started = columns.time_column("started_at", _("started at"))

    def get_queryset(self, request: HttpRequest) -> QuerySet[models.Node]:
        return filters.annotate_now(super().get_queryset(request))

    def get_fields(self, request: HttpRequest, obj: Any = None) -> list[str]:
        """Replaces `state` with `status`, because the stored state of a server that has crashed is out of date."""
        return ["status" if name == "state" else name for name in super().get_fields(request, obj)]

    @admin.display(description=_("Status"))
    def status(self, node: Any) -> str:
        is_overdue = node.now_us - from_datetime(node.heartbeat_at) > SILENT_NODE_SECONDS * US_PER_SECOND
        if is_overdue and node.state != models.NodeState.STOPPED:
            return columns.badge("danger", _("Unresponsive"))
        return columns.badge(_NODE_TONES[node.state], node.get_state_display())

    @admin.display(description=_("Last heartbeat"))
    def last_sign(self, node: Any) -> str:
        is_expected = node.state != models.NodeState.STOPPED
        return filters.heartbeat_age(node.heartbeat_at, node.now_us, is_expected=is_expected)


@admin.register(models.OperatorTenant)
class OperatorTenantAdmin(OrbitModelAdmin):
    tenant_path = "application_id"
    list_display = ("user_id", "application")
