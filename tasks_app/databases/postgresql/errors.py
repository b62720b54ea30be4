"""Classifies PostgreSQL's errors by SQLSTATE, because the drivers' exception classes say too little.

An error that is not listed rolls the transaction back and is raised. That is deliberate where a retry would fail again
or would overrule an operator: permission denied (42501), disk full (53100) and a canceled statement (57014).
"""

import re
from typing import Final

from django.db import OperationalError

from tasks_app.databases.backend import Errors

NO_SUCH_TABLE: Final = "42P01"
PERMISSION_DENIED: Final = "42501"
_UNIQUE_VIOLATION: Final = "23505"
_CHECK_VIOLATION: Final = "23514"

ROLLED_BACK_STATES: Final = frozenset({"40001", "40P01", "55P03"})  # serialization failure, deadlock, lock timeout
WRITES_REFUSED_STATES: Final = frozenset({"25006"})  # a standby, or default_transaction_read_only
_DISCONNECTED_STATES: Final = (
    "08",  # the whole class, which includes PgBouncer's errors
    *("57P01", "57P02", "57P03", "57P04"),  # terminated, crashed, starting or stopping, database dropped
    *("25P03", "25P04", "57P05"),  # timeouts that end the session
    "53300",  # too many connections
)


class PostgreSQLErrors(Errors):
    rolled_back_codes = ROLLED_BACK_STATES
    writes_refused_codes = WRITES_REFUSED_STATES

    def code(self, error: Exception) -> str | None:
        return sqlstate(error)

    def is_busy(self, error: Exception) -> bool:
        return False

    def is_lost(self, error: Exception) -> bool:
        if state := sqlstate(error):
            return ends_connection(state)
        # libpq's own errors, such as a refused or broken connection, have no SQLSTATE.
        # The attribute `diag` shows that the cause came from a PostgreSQL driver, and not from another engine.
        return isinstance(error, OperationalError) and hasattr(error.__cause__, "diag")

    def constraint(self, error: Exception) -> str | None:
        name = _diagnostic(error, "constraint_name")
        if name is None or sqlstate(error) not in (_UNIQUE_VIOLATION, _CHECK_VIOLATION):
            return None
        if name.endswith("_pkey"):
            return "PRIMARY"
        # A unique column's constraint is named `<table>_<column>_key` by PostgreSQL, or `…_<hash>_uniq` by Django.
        table = re.escape(_diagnostic(error, "table_name") or "")
        column = re.fullmatch(rf"{table}_(\w+?)_(?:key|[0-9a-f]{{8}}_uniq)", name)
        return column[1] if column else name


def sqlstate(error: BaseException) -> str | None:
    return _diagnostic(error, "sqlstate")


def ends_connection(state: str | None) -> bool:
    """Whether the connection is gone, or must be dropped because its server no longer accepts writes."""
    return state is not None and (state in WRITES_REFUSED_STATES or state.startswith(_DISCONNECTED_STATES))


def _diagnostic(error: BaseException, field: str) -> str | None:
    diagnostics = getattr(error, "diag", None) or getattr(error.__cause__, "diag", None)
    value: str | None = getattr(diagnostics, field, None)
    return value
