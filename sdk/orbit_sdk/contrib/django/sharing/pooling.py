"""Frees the database connections of Orbit's own threads, so that the project's tasks can use them."""

from django.apps import apps
from django.db import connections, router
from django.db.backends.base.base import BaseDatabaseWrapper

from orbit_sdk.worker.databases.sharing import SharedConnection

# One connection to the outbox's database, which the frequent background jobs of a worker borrow in turn. The relay
# has its own.
job_connection = SharedConnection(lambda: router.db_for_write(apps.get_model("orbit_outbox", "OutboxEntry")))


def release_connections() -> None:
    """Close this thread's connections, except those in a transaction. Call it before a long wait."""
    for connection in connections.all(initialized_only=True):
        _close_if_idle(connection)


def release_pooled_connections() -> None:
    """Return this thread's idle pooled connections. Call it before the thread waits.

    A connection without a pool stays open, because a job that polls would otherwise have to connect each time.
    """
    for connection in connections.all(initialized_only=True):
        if connection.settings_dict["OPTIONS"].get("pool"):
            _close_if_idle(connection)


def _close_if_idle(connection: BaseDatabaseWrapper) -> None:
    if connection.connection is not None and not connection.in_atomic_block and connection.autocommit:
        connection.close()
