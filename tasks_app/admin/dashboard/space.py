"""The dashboard's report on the size of the database, and on whether retention keeps up.

Retention runs only in a server with the maintenance role, which periodically stores an *observation*. A recent one
shows that such a server is running.
"""

import logging
from dataclasses import dataclass
from typing import Final

from django.core.cache import cache
from django.db import OperationalError, connections

from tasks_app.databases.backend import Size, backend_of
from tasks_app.databases.transactions import DATABASE
from tasks_app.domain import retention
from tasks_app.domain.reports.attention import AttentionSummary, Tenants, seconds_ago
from tasks_app.domain.upkeep import observation
from tasks_app.models import Application

CACHE_SECONDS: Final = 60
UNMAINTAINED_SECONDS: Final = 600
_CACHE_KEY: Final = "orbit.space"

_log = logging.getLogger("orbit.admin")


@dataclass(frozen=True, slots=True)
class Report:
    size: Size | None
    kinds_behind: int  # how many kinds of data have rows that are overdue for deletion

    def is_maintained(self) -> bool:
        """This is not cached, so that the page's advice to start a server ends as soon as one runs maintenance."""
        observed = observation.latest()
        return observed is not None and observed.taken_at > seconds_ago(UNMAINTAINED_SECONDS)


def report(tenants: Tenants) -> Report | None:
    """Returns None unless the user may see every tenant, because the tables hold the rows of all."""
    if not covers_every_tenant(tenants):
        return None
    cached_report: Report | None = cache.get_or_set(_CACHE_KEY, _measure, CACHE_SECONDS)
    return cached_report


def overdue_cleanup(tenants: Tenants) -> AttentionSummary:
    space_report = report(tenants)
    return AttentionSummary(space_report.kinds_behind if space_report else 0, oldest_at=None)


def covers_every_tenant(tenants: Tenants) -> bool:
    return tenants is None or not Application.objects.exclude(pk__in=sorted(tenants)).exists()


def _measure() -> Report:
    return Report(_size(), kinds_behind=sum(retention.is_behind(kind) for kind in retention.kinds()))


def _size() -> Size | None:
    try:
        return backend_of(connections[DATABASE]).upkeep.size()
    except OperationalError as error:  # A migration or VACUUM FULL can lock a table that the page does not need.
        _log.warning("the size of the database could not be read", extra={"error": str(error)})
        return None
