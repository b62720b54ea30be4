"""Shows the IDs in audit log entries as the names of the objects, with links to their pages."""

from collections import defaultdict
from collections.abc import Iterable
from typing import Any, Final

from django.apps import apps
from django.contrib import admin
from django.db.models import F, Q
from django.db.models.functions import Coalesce
from django.http import HttpRequest
from django.utils.html import format_html
from django.utils.text import capfirst
from django.utils.translation import gettext_lazy as _

from tasks_app.admin.display.columns import clipped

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
_OTHER_TYPES: Final = {"database": _("Database"), "operator": _("Operator")}

Reference = tuple[str, str]  # object type, ID


def links(request: HttpRequest, references: Iterable[Reference]) -> dict[Reference, str]:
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
            address = page.address("change", pk)
            found[object_type, str(pk)] = format_html(
                '<a class="orbit-link" href="{}">{}</a>', address, clipped(name or pk)
            )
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
        return str(_OTHER_TYPES.get(object_type, capfirst(object_type)))
    return str(capfirst(apps.get_model(_TYPES[object_type][0])._meta.verbose_name))
