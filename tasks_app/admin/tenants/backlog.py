"""Serves two reports: the backlog of each queue, and each application's share of the work with the state of retention.

A priority of a queue is *starving* if one of its tasks has waited longer than `starvation_alert_ms`.
"""

from typing import Final

from django.conf import settings
from django.http import HttpRequest, HttpResponse
from django.utils.translation import gettext_lazy as _

from tasks_app.admin.access import application_ids
from tasks_app.admin.base import OrbitModelAdmin, Route
from tasks_app.admin.dashboard.charts import NO_VALUE, short_duration, wait_text
from tasks_app.admin.dashboard.index import tile_result
from tasks_app.admin.dashboard.space import covers_every_tenant
from tasks_app.domain import retention
from tasks_app.domain.reports import attention, throughput
from tasks_app.domain.upkeep import checks
from tasks_app.observability import telemetry

_RETAINED: Final = {
    "tasks": _("Finished tasks"),
    "succeeded": _("Tasks that succeeded"),
    "events": _("Events"),
    "task logs": _("Task logs"),
    "receipts": _("Idempotency keys"),
    "generated keys": _("Generated keys"),
    "firings": _("Plan runs"),
    "deleted plans": _("Deleted plans"),
    "bursts": _("Debounce keys"),
    "unique keys": _("Unique keys"),
    "joined calls": _("Result IDs of joined calls"),
    "merged calls": _("Calls that share a task"),
    "merges": _("Links from calls to their shared task"),
    "audit": _("Audit log"),
    "submission audit": _("Audit log of submissions"),
    "bulk": _("Bulk operations"),
    "cancels": _("Filters of bulk cancels"),
    "throughput": _("Chart data"),
    "reports": _("Storage node reports"),
    "notifications": _("Storage notifications"),
}


def _retention_rows(*, shows_cleanup: bool) -> list[tuple[object, int, bool]]:
    rows: list[tuple[object, int, bool]] = []
    for kind in retention.kinds():
        is_behind = shows_cleanup and retention.is_behind(kind)
        rows.append((_RETAINED.get(kind.name, kind.name), kind.days(), is_behind))
        if kind.name == "tasks":  # The same cleanup deletes dead letters, after a period of their own.
            rows.append((_("Dead letters"), retention.dead_letters_days(), is_behind))
    return rows


def _waited(backlog: attention.PriorityBacklog) -> str:
    return short_duration(backlog.oldest_seconds * 1000)


class BacklogPage(OrbitModelAdmin):
    def routes(self) -> list[Route]:
        return [*super().routes(), ("backlog/", self.backlog_view, "tasks_app_queue_backlog")]

    def backlog_view(self, request: HttpRequest) -> HttpResponse:
        self.authorize(request)
        lines = attention.backlog(application_ids(request))
        lines.sort(key=lambda line: -max(backlog.oldest_seconds for backlog in line[1]))
        backlogs = [backlog for _queue, of_queue in lines for backlog in of_queue]
        longest = max(backlogs, key=lambda backlog: backlog.oldest_seconds, default=None)
        context = {
            "lines": [(queue, [(backlog, _waited(backlog)) for backlog in of_queue]) for queue, of_queue in lines],
            "waiting": sum(backlog.waiting for backlog in backlogs),
            "longest_wait": _waited(longest) if longest else NO_VALUE,
            "longest_queue": longest.name if longest else "",
            "starving": sum(backlog.is_starving for backlog in backlogs),
            "starving_after": short_duration(settings.ORBIT.starvation_alert_ms),
            "without_worker": tile_result("stranded", request).names,
        }
        return self.render(request, "backlog.html", _("Backlog"), opts=None, **context)


class FairnessPage(OrbitModelAdmin):
    def routes(self) -> list[Route]:
        return [*super().routes(), ("fairness/", self.fairness_view, "tasks_app_fairness")]

    def fairness_view(self, request: HttpRequest) -> HttpResponse:
        self.authorize(request)
        shares = throughput.application_shares(application_ids(request))
        # Cleanup covers the whole database, so its state is shown only to an operator who can see every application.
        shows_cleanup = covers_every_tenant(application_ids(request))
        context = {
            "shows_cleanup": shows_cleanup,
            "shares": [
                (share, wait_text(share.hour.waited_ms(50)), wait_text(share.hour.waited_ms(95))) for share in shares
            ],
            "check": checks.last_run(),
            "database_retries": telemetry.database_retries(),
            "retention": _retention_rows(shows_cleanup=shows_cleanup),
        }
        title = _("Data retention") if hasattr(request.user, "is_project_user") else _("Share per application")
        return self.render(request, "fairness.html", title, opts=None, **context)
