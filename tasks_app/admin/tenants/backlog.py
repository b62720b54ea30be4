"""Serves two reports: the backlog of each queue, and each application's share of the work with the state of retention.

A `Tier` here is one priority of a queue, which is *starving* if a task has waited longer than `starvation_alert_ms`.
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


def _waited(tier: attention.PriorityBacklog) -> str:
    return short_duration(tier.oldest_seconds * 1000)


class BacklogPage(OrbitModelAdmin):
    def routes(self) -> list[Route]:
        return [*super().routes(), ("backlog/", self.backlog_view, "tasks_app_queue_backlog")]

    def backlog_view(self, request: HttpRequest) -> HttpResponse:
        self.authorize(request)
        lines = attention.backlog(application_ids(request))
        lines.sort(key=lambda line: -max(tier.oldest_seconds for tier in line[1]))
        tiers = [tier for _queue, of_queue in lines for tier in of_queue]
        longest = max(tiers, key=lambda tier: tier.oldest_seconds, default=None)
        context = {
            "lines": [(queue, [(tier, _waited(tier)) for tier in of_queue]) for queue, of_queue in lines],
            "waiting": sum(tier.waiting for tier in tiers),
            "longest_wait": _waited(longest) if longest else NO_VALUE,
            "longest_queue": longest.name if longest else "",
            "starving": sum(tier.is_starving for tier in tiers),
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
