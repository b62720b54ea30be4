"""Reports how starts and running tasks are shared among applications."""

from dataclasses import dataclass

from tasks_app.domain.reports import throughput
from tasks_app.domain.reports.attention import Tenants
from tasks_app.domain.reports.throughput import PERIODS, Figures
from tasks_app.models import Application
from tasks_app.states import EventType


@dataclass(frozen=True, slots=True)
class Share:
    """Shares are percentages of the total of all applications."""

    application: Application
    running_share: int
    starts: int
    start_share: int
    hour: Figures


def shares(tenants: Tenants = None) -> list[Share]:
    applications = list(Application.objects.all())
    hour = throughput.overview(PERIODS[0], by="application")
    figures = {line.identity: line.now for line in hour.lines}
    all_starts = hour.total.now.count_of(EventType.STARTED)
    all_running = sum(application.running for application in applications)

    found = []
    for application in applications:
        if tenants is not None and application.pk not in tenants:
            continue
        own = figures.get(application.pk, Figures(minutes=60))
        starts = own.count_of(EventType.STARTED)
        running_share = _percent(application.running, all_running)
        found.append(Share(application, running_share, starts, _percent(starts, all_starts), own))
    return sorted(found, key=lambda share: (-share.application.running, -share.starts, share.application.name))


def _percent(part: int, whole: int) -> int:
    return round(100 * part / whole) if whole else 0
