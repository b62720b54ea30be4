"""Makes the concurrent transactions of a worker's tasks wait for each other on SQLite.

By default, a transaction takes the write lock at its first write. If it has read before, SQLite cannot let it wait for
another writer, and fails it with "database is locked". So a worker takes the lock when the transaction begins.
"""

from functools import cache
from importlib import import_module
from typing import Any

from orbit_sdk.worker.databases.guard import TASK_WAIT_SECONDS


@cache
def serialize_transactions(connections: Any) -> None:
    """Configure this thread's connections, and all that the process opens from now on. Repeated calls do nothing."""
    import_module("django.db.backends.signals").connection_created.connect(_wait_for_writers)
    for connection in connections.all(initialized_only=True):
        _wait_for_writers(connection)


def _wait_for_writers(connection: Any, **signal_arguments: Any) -> None:
    """Configure an open connection. The project's own `OPTIONS` take precedence."""
    if connection.vendor != "sqlite" or connection.connection is None:
        return
    options = connection.settings_dict["OPTIONS"]
    if options.get("transaction_mode") is None:
        connection.transaction_mode = "IMMEDIATE"
    has_own_timeout = "timeout" in options or "busy_timeout" in options.get("init_command", "").lower()
    if not has_own_timeout:  # The default of five seconds is too short for a turn after every other slot.
        connection.connection.execute(f"PRAGMA busy_timeout = {TASK_WAIT_SECONDS * 1000:.0f}")
