"""Finds the optional features that a project uses, so that its menu can leave out the others."""

from django.db.models import Exists, OuterRef
from django.http import HttpRequest

from lifecycle_app.models import OperationIntent, StorageNode
from tasks_app.admin.dashboard.index import cached_for_tenants
from tasks_app.domain.reports.attention import Tenants, filter_by_tenants
from tasks_app.models import BulkOperation, FairnessKey, Namespace, ResourceKey, Webhook


def used_features(request: HttpRequest) -> set[str]:
    return cached_for_tenants("used features", _find, request)


def _find(tenants: Tenants) -> set[str]:
    namespace = OuterRef("pk")
    checks = {
        "fairness keys": Exists(FairnessKey.objects.filter(queue__namespace_id=namespace)),
        "resource keys": Exists(ResourceKey.objects.filter(namespace_id=namespace)),
        "webhooks": Exists(Webhook.objects.filter(namespace_id=namespace)),
        "bulk operations": Exists(BulkOperation.objects.filter(run_application_id=OuterRef("application_id"))),
        "intents": Exists(OperationIntent.objects.filter(namespace_id=namespace)),
        "storage nodes": Exists(StorageNode.objects.filter(namespace_id=namespace)),
    }
    rows = filter_by_tenants(Namespace.objects.all(), "application_id", tenants).values_list(*checks.values())
    used = {name for row in rows for name, is_used in zip(checks, row, strict=True) if is_used}
    if len(rows) > 1:
        used.add("namespaces")
    return used
