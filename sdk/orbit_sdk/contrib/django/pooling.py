"""Returns connections to Django's PostgreSQL pool, which Orbit's own threads share with the project's tasks."""

from django.db import connections


def release_pooled_connections() -> None:
    """Return this thread's pooled connections, except those in a transaction. Call it before the thread waits.

    A connection without a pool stays open, because every poll would otherwise have to connect.
    """
    for connection in connections.all(initialized_only=True):
        is_borrowed = connection.connection is not None and connection.settings_dict["OPTIONS"].get("pool")
        if is_borrowed and not connection.in_atomic_block and connection.get_autocommit():
            connection.close()
