"""The backlog and fairness pages."""

from django.http import HttpRequest, HttpResponse
from django.utils.translation import gettext_lazy as _

from tasks_app.admin.base import OrbitModelAdmin, Route
from tasks_app.admin.overview import wait_text
from tasks_app.admin.tenants import application_ids
from tasks_app.domain.reports import attention, fairness
from tasks_app.domain.upkeep import checks, retention
from tasks_app.observability import telemetry


class BacklogPage(OrbitModelAdmin):
    """Adds the backlog page to the queue pages."""

    def routes(self) -> list[Route]:
        return [*super().routes(), ("backlog/", self.backlog_view, "tasks_app_queue_backlog")]

    def backlog_view(self, request: HttpRequest) -> HttpResponse:
        """Queue by priority, with the oldest wait."""
        self.authorize(request)
        lines = attention.backlog(application_ids(request))
        priorities = sorted({tier.priority for _queue, tiers in lines for tier in tiers}, reverse=True)
        return self.render(request, "backlog.html", _("Backlog by priority"), priorities=priorities, lines=lines)


class FairnessPage(OrbitModelAdmin):
    """Adds the fairness page to the application pages."""

    def routes(self) -> list[Route]:
        return [*super().routes(), ("fairness/", self.fairness_view, "tasks_app_fairness")]

    def fairness_view(self, request: HttpRequest) -> HttpResponse:
        """Each application's share of the work, and the health of the database."""
        self.authorize(request)
        shares = fairness.shares(application_ids(request))
        context = {
            "shares": [(one, wait_text(one.hour.waited_ms(50)), wait_text(one.hour.waited_ms(95))) for one in shares],
            "database_retries": telemetry.database_retries(),
            "retention": [(kind, retention.is_behind(kind)) for kind in retention.kinds()],
        }
        return self.render(request, "fairness.html", _("Fairness and health"), check=checks.last_run(), **context)
