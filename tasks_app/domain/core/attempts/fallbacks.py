"""Logs why a transaction shared by several operations is retried in parts. Nothing else would reveal a bug in it."""

from tasks_app.databases.transactions import is_database_unavailable
from tasks_app.domain.limits.quotas import RunningLimit
from tasks_app.domain.limits.start_limits import BudgetConflict
from tasks_app.errors import OrbitError
from tasks_app.observability import telemetry
from tasks_app.runtime.threads import PoolSaturated

_EXPECTED = (RunningLimit, BudgetConflict, OrbitError, PoolSaturated)  # lost races, refusals and overload


def log_fallback(what: str, error: Exception) -> None:
    if is_database_unavailable(error):
        telemetry.database_failed(what, error)
    elif not isinstance(error, _EXPECTED):
        telemetry.shared_transaction_failed(what, error)
