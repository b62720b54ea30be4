"""The name, navigation and theme of the admin site. Project users see only the features that their project uses."""

from collections.abc import Callable
from typing import Any
from urllib.parse import parse_qsl

from django.http import HttpRequest
from django.templatetags.static import static
from django.urls import reverse, reverse_lazy
from django.utils.module_loading import import_string
from django.utils.translation import gettext_lazy as _


# The next four functions supply `shown`, the test of whether a request's user sees a menu item.
def _for_projects(request: HttpRequest) -> bool:
    return hasattr(request.user, "is_project_user")


def _for_accounts(request: HttpRequest) -> bool:
    return not _for_projects(request)


def _for_all_tenants(request: HttpRequest) -> bool:
    return import_string("tasks_app.admin.access.application_ids")(request) is None


def _if_used(feature: str) -> Callable[[HttpRequest], bool]:
    # The import is late, because the settings import this module before the models can be loaded.
    finder = "orbit_project.operators_site.used_features.used_features"
    return lambda request: _for_accounts(request) or feature in import_string(finder)(request)


def _item(
    title: Any,
    icon: str,
    url_name: str,
    permission: str,
    *,
    query: str = "",
    shown: Callable[[HttpRequest], bool] = lambda request: True,
    **more: Any,
) -> dict[str, Any]:
    def link(request: HttpRequest) -> str:
        return reverse(url_name) + query

    return {
        "title": title,
        "icon": icon,
        "link": link,
        "active": lambda request: _selected_link(request) == link(request) and shown(request),
        "permission": lambda request: request.user.has_perm(permission) and shown(request),
        **more,
    }


def _selected_link(request: HttpRequest) -> str | None:
    """Returns the most specific menu link that matches the request. The theme would select every matching link."""
    # Every menu item asks for this, so the result is cached in the request.
    if "orbit.menu_link" not in request.META:
        # Only the items from `_item` have "active". This leaves out the dashboard, whose path would match every page.
        links = [item["link"](request) for group in _MENU for item in group["items"] if "active" in item]
        matching = [link for link in links if _matches(request, link)]
        request.META["orbit.menu_link"] = max(matching, key=len, default=None)
    selected: str | None = request.META["orbit.menu_link"]
    return selected


def _matches(request: HttpRequest, link: str) -> bool:
    path, _separator, query = link.partition("?")
    # A parameter that begins with an underscore sets the sort order, so it is not a filter.
    filters = [(name, value) for name, value in parse_qsl(query) if not name.startswith("_")]
    return request.path.startswith(path) and all(request.GET.get(name) == value for name, value in filters)


def _page(title: Any, icon: str, model: str, **more: Any) -> dict[str, Any]:
    app, name = model.split(".")
    return _item(title, icon, f"admin:{app}_{name}_changelist", f"{app}.view_{name}", **more)


_UNKNOWN_BADGE = "tasks_app.admin.dashboard.index.unknown_badge"
_DEAD_BADGE = "tasks_app.admin.dashboard.index.dead_badge"
_OPERATIONS_BADGE = "lifecycle_app.admin.intents.unknown_badge"
_OVERVIEW = [
    {"title": _("Dashboard"), "icon": "dashboard", "link": reverse_lazy("admin:index")},
    _page(_("Tasks"), "task", "tasks_app.task"),
    _item(_("Task functions"), "function", "admin:tasks_app_functions", "tasks_app.view_handler"),
    _page(_("Running tasks"), "play_circle", "tasks_app.task", query="?question=held"),  # running or reserved
    _item(_("Unknown outcomes"), "help", "admin:tasks_app_unknown", "tasks_app.view_task", badge=_UNKNOWN_BADGE),
    _item(_("Dead letters"), "error", "admin:tasks_app_dead_letters", "tasks_app.view_task", badge=_DEAD_BADGE),
]
_SCHEDULING = [
    _page(_("Queues"), "line_weight", "tasks_app.queue"),
    _item(_("Backlog"), "grid_on", "admin:tasks_app_queue_backlog", "tasks_app.view_queue"),
    _item(
        _("Share per application"),
        "balance",
        "admin:tasks_app_fairness",
        "tasks_app.view_application",
        shown=_for_accounts,
    ),
    _item(
        _("Fairness keys"),
        "groups",
        "admin:tasks_app_fairnesskey_changelist",
        "tasks_app.view_queue",
        shown=_if_used("fairness keys"),
    ),
    _page(_("Schedules (plans)"), "event_repeat", "tasks_app.plan"),
    _page(_("Resource keys"), "lock", "tasks_app.resourcekey", shown=_if_used("resource keys")),
]
_CLUSTER = [
    _page(_("Workers"), "engineering", "workers_app.workersession"),
    _page(_("Nodes"), "dns", "tasks_app.node"),
]
_TENANTS = [
    _page(_("Applications"), "apartment", "tasks_app.application", shown=_for_accounts),
    _page(_("Namespaces"), "folder", "tasks_app.namespace", shown=_if_used("namespaces")),
    _page(_("Credentials"), "key", "tasks_app.credential"),
    _page(_("Webhooks"), "webhook", "tasks_app.webhook", shown=_if_used("webhooks")),
    _page(_("Users"), "person", "auth.user", shown=_for_all_tenants),
    _page(_("Groups"), "group", "auth.group", shown=_for_all_tenants),
]
_HISTORY = [
    _page(_("Audit log"), "policy", "tasks_app.auditentry"),
    _page(_("Bulk operations"), "checklist", "tasks_app.bulkoperation", shown=_if_used("bulk operations")),
    _page(_("Attempts"), "directions_run", "tasks_app.attempt"),
    _page(_("Events"), "timeline", "tasks_app.event"),
    # This is the page of "Share per application", under the title that project users see.
    _item(
        _("Data retention"),
        "auto_delete",
        "admin:tasks_app_fairness",
        "tasks_app.view_application",
        shown=_for_projects,
    ),
]
_STORAGE = [
    _page(
        _("Operation intents"),
        "cloud_sync",
        "lifecycle_app.operationintent",
        badge=_OPERATIONS_BADGE,
        shown=_if_used("intents"),
    ),
    _page(_("Storage nodes"), "storage", "lifecycle_app.storagenode", shown=_if_used("storage nodes")),
    _page(_("Weekly usage"), "data_usage", "lifecycle_app.weeklyusage", shown=_if_used("intents")),
]
_MENU: list[dict[str, Any]] = [
    {"items": _OVERVIEW},
    {"title": _("Scheduling"), "items": _SCHEDULING},
    {"title": _("Cluster"), "items": _CLUSTER},
    {"title": _("Tenants"), "items": _TENANTS},
    {"title": _("History"), "items": _HISTORY},
    {"title": _("Storage"), "items": _STORAGE},
]

UNFOLD: dict[str, Any] = {
    "SITE_TITLE": "Orbit",
    "SITE_HEADER": "Orbit",
    "SITE_SYMBOL": "orbit",
    "SITE_URL": None,
    "SITE_FAVICONS": [{"rel": "icon", "type": "image/svg+xml", "href": lambda request: static("orbit/icon.svg")}],
    "SHOW_HISTORY": False,  # except for users and groups, changes are in Orbit's audit log
    "SHOW_VIEW_ON_SITE": False,
    "SHOW_LANGUAGES": True,
    "LOGIN": {"form": "orbit_project.operators_site.logins.LoginForm"},
    "DASHBOARD_CALLBACK": "tasks_app.admin.dashboard.index.dashboard",
    "STYLES": [
        lambda request: static("orbit/admin.css"),
        lambda request: static("orbit/charts.css"),
        lambda request: static("orbit/fallback.css"),
    ],
    "SCRIPTS": [
        lambda request: static("orbit/admin.js"),
        lambda request: static("orbit/charts.js"),
        lambda request: static("orbit/fallback.js"),
        lambda request: static("orbit/keyboard.js"),
    ],
    "SIDEBAR": {"show_search": False, "show_all_applications": False, "navigation": _MENU},
}
