"""Makes the concurrent transactions of a worker's tasks wait for each other on SQLite.

A transaction that has read cannot wait for the write lock, so a worker takes that lock when the transaction begins.
"""

from functools import cache
from importlib import import_module
from typing import Any

from orbit_sdk.worker.databases.guard import TASK_WAIT_SECONDS


@cache
def serialize_transactions(connections: Any) -> None:
    import_module("django.db.backends.signals").connection_created.connect(_wait_for_writers)
    for connection in connections.all(initialized_only=True):
        _wait_for_writers(connection)


def _wait_for_writers(connection: Any, **signal_arguments: Any) -> None:
    # The project's own `OPTIONS` take precedence.
    if connection.vendor != "sqlite" or connection.connection is None:
        return
    options = connection.settings_dict["OPTIONS"]
    if options.get("transaction_mode") is None:
        connection.transaction_mode = "IMMEDIATE"
    has_own_timeout = "timeout" in options or "busy_timeout" in options.get("init_command", "").lower()
    if not has_own_timeout:  # The default of five seconds is too short for a turn after every other slot.
        connection.connection.execute(f"PRAGMA busy_timeout = {TASK_WAIT_SECONDS * 1000:.0f}")
