"""The checks behind `/readyz`. Each app registers its own."""

import threading
from collections.abc import Callable

from django.core.exceptions import ImproperlyConfigured
from django.db import OperationalError, connections

from tasks_app.databases.backend import backend_of
from tasks_app.databases.error_codes import WRITES_REFUSED_CODES
from tasks_app.databases.transactions import DATABASE, UNAVAILABLE_ERRORS, error_code, run_idempotent_transaction
from tasks_app.databases.upkeep import require_supported_database
from tasks_app.runtime.first_start import count_missing_migrations, first_start

Check = Callable[[], str | None]  # what is wrong, in one sentence; None when all is well

_checks: dict[str, Check] = {}
_server_checked, _migrated = threading.Event(), threading.Event()


class DatabaseHeld(OperationalError):
    """This process must not use the database, as when it is a copy. It counts as an outage, and its text is public."""


def register(name: str, check: Check) -> None:
    _checks[name] = check


def findings() -> dict[str, str | None]:
    return {name: _run(check) for name, check in _checks.items()}


def _run(check: Check) -> str | None:
    try:
        return check()
    except DatabaseHeld as error:
        return str(error)
    except UNAVAILABLE_ERRORS as error:
        # The page is public, and the driver's message may name hosts and users.
        if error_code(error) in WRITES_REFUSED_CODES:
            return f"the database refuses writes (error {error_code(error)})"
        return f"the database is unreachable ({type(error).__name__})"


def _database() -> str | None:
    """Checks that the database accepts writes. A replica or a partitioned cluster member still answers SELECT 1.

    It retries on a new connection, because otherwise a failover would make every node unready at once.
    """
    if first_start.is_pending():
        return None  # The first `migrate` has not finished, so there may be no table. `_migrations` reports that.
    backend_of(connections[DATABASE]).upkeep.probe(lambda sql: run_idempotent_transaction(lambda tx: tx.rows(sql)))
    return None


def _server() -> str | None:
    """Checks the database's configuration, because Orbit may start before it. The details are not public."""
    if not _server_checked.is_set():
        try:
            require_supported_database(connections[DATABASE])
        except ImproperlyConfigured:
            return "the database is misconfigured: restart the node and see its log for what to fix"
        _server_checked.set()
    return None


def _migrations() -> str | None:
    """Checks that all migrations are applied. None is reverted under a running server, so one success is enough."""
    if not _migrated.is_set():
        missing = count_missing_migrations()
        if missing:
            return f"{missing} migrations are not applied: run manage.py migrate"
        _migrated.set()
    return None


register("database", _database)
register("server", _server)
register("migrations", _migrations)
