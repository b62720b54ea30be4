"""Read-only admin pages for downloads, storage nodes, usage and related records."""

from typing import Any

from django.contrib import admin
from django.db.models import QuerySet
from django.http import HttpRequest
from django.urls import reverse
from django.utils.translation import get_language
from django.utils.translation import gettext_lazy as _

from lifecycle_app import models
from lifecycle_app.domain import storage_nodes
from lifecycle_app.domain.upkeep import offline_storage_nodes
from lifecycle_app.states import TEXTS
from tasks_app.admin.access import NO_TENANT
from tasks_app.admin.base import OrbitModelAdmin
from tasks_app.admin.dashboard import index
from tasks_app.admin.display import columns
from tasks_app.admin.lists import filters
from tasks_app.admin.tenants import credentials
from tasks_app.databases.transactions import reading
from tasks_app.domain.operators.rights import Operator


def status_label(status: str) -> str:
    return TEXTS[status]["zh" if (get_language() or "").startswith("zh") else "en"]


@admin.register(models.LifecycleTask)
class LifecycleTaskAdmin(OrbitModelAdmin):
    list_display = ("gid", "name", "shown_status", "progress", "requester", "storage_node", "delivery", "updated_at")
    list_select_related = ("storage_node",)
    list_filter = ("delivery",)
    search_fields = ("=gid", "=requester")
    search_help_text = _("Search by exact gid or requester.")

    @admin.display(description=_("download status"), ordering="status")
    def shown_status(self, row: models.LifecycleTask) -> str:
        return status_label(row.status)


_OFFLINE_TITLE = _("Offline storage nodes with unfinished downloads")
index.add_tile(
    "storage_nodes",
    _OFFLINE_TITLE,
    offline_storage_nodes,
    "lifecycle_app.storagenode",
    "?away=1",
    explanation=_("These storage nodes are disconnected, so the status of their downloads may be out of date."),
    is_optional=True,
)


class OfflineFilter(filters.OnlyFilter):
    title = _("offline with unfinished downloads")
    parameter_name = "away"

    def only(self, queryset: QuerySet[Any]) -> QuerySet[Any]:
        return storage_nodes.offline_with_work(queryset)


def _nodes_with(credential_id: str) -> list[str]:
    connected_nodes = models.StorageNode.objects.filter(credential_id=credential_id, connection_id__isnull=False)
    return list(connected_nodes.order_by("name").values_list("name", flat=True))


credentials.register_connection_lookup(_nodes_with)


@admin.register(models.StorageNode)
class StorageNodeAdmin(OrbitModelAdmin):
    list_display = ("name", "namespace", "protocol", "is_connected", "orbit_node_id", "last_seen")
    list_filter = (OfflineFilter, "protocol")
    search_fields = ("=name",)
    search_help_text = _("Search by exact name.")
    panel_template = "admin/lifecycle_app/storagenode/panel.html"

    last_seen = columns.time_column("last_seen_at", _("Last seen"))

    def panel(self, target: models.StorageNode, operator: Operator) -> dict[str, Any]:
        address = reverse("admin:lifecycle_app_operationintent_changelist")
        return {"unfinished": f"{address}?waiting=all&node={target.pk}"}

    def get_queryset(self, request: HttpRequest) -> QuerySet[Any]:
        with reading() as tx:
            return storage_nodes.with_connected(tx, super().get_queryset(request))

    @admin.display(description=_("connected"), boolean=True)
    def is_connected(self, row: Any) -> bool:
        return bool(row.is_connected)


@admin.register(models.RecoveryRun)
class RecoveryRunAdmin(OrbitModelAdmin):
    # A recovery belongs to a server, not to a tenant.
    tenant_path = NO_TENANT
    list_display = ("orbit_node_id", "succeeded", "error", "created_at")

    @admin.display(description=_("recovered"), boolean=True)
    def succeeded(self, row: models.RecoveryRun) -> bool:
        return row.error is None


@admin.register(models.Notification)
class NotificationAdmin(OrbitModelAdmin):
    list_display = ("created_at", "gid", "status", "attempts", "next_attempt_at", "delivered_at")
    hidden_fields = ("position",)
    search_fields = ("=gid", "=operation_id")
    search_help_text = _("Search by exact gid or operation ID.")


@admin.register(models.UsageEntry)
class UsageEntryAdmin(OrbitModelAdmin):
    list_display = ("created_at", "requester", "week", "gid", "quantity", "operation_id")
    search_fields = ("=requester", "=operation_id")
    search_help_text = _("Search by exact requester or operation ID.")


@admin.register(models.WeeklyUsage)
class WeeklyUsageAdmin(OrbitModelAdmin):
    list_display = ("requester", "week", "quantity", "namespace")
    search_fields = ("=requester",)
    search_help_text = _("Search by exact requester.")


@admin.register(models.Favorite)
class FavoriteAdmin(OrbitModelAdmin):
    list_display = ("gid", "requester", "created_at")
    search_fields = ("=gid", "=requester")
    search_help_text = _("Search by exact gid or requester.")


@admin.register(models.ReportReceipt)
class ReportReceiptAdmin(OrbitModelAdmin):
    tenant_path = "storage_node__namespace_id"
    list_display = ("created_at", "storage_node", "report_id", "result")
    list_select_related = ("storage_node",)
    search_fields = ("=report_id",)
    search_help_text = _("Search by exact report ID.")
