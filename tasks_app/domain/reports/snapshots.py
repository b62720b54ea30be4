"""Reports the database snapshots that have been held for long enough to slow claims.

While a snapshot is open, the database keeps the index entries of deleted and changed rows, and claims must pass them.
"""

from typing import Final

from django.db import connections

from tasks_app.databases.backend import backend_of
from tasks_app.databases.transactions import DATABASE
from tasks_app.domain.reports.attention import AttentionSummary, Tenants, seconds_ago

OLD_SECONDS: Final = 300


def old_snapshots(tenants: Tenants = None) -> AttentionSummary:
    """Old snapshots slow every tenant, but only an operator of all tenants sees who holds them."""
    since = backend_of(connections[DATABASE]).upkeep.old_snapshots(seconds_ago(OLD_SECONDS))
    names = sorted(since, key=lambda name: since[name]) if tenants is None else []
    return AttentionSummary(len(since), min(since.values(), default=None), tuple(names))
