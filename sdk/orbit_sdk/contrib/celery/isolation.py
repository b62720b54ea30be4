"""Runs this package's transactions at READ COMMITTED, whatever level the project has chosen for its own.

At a stricter level, a transaction reads from the snapshot of its first query. The last task of a chord could then miss
the results of the others, and nothing would send the chord's callback.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from django.db import connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from orbit_sdk.contrib.django.outbox import entries


@contextmanager
def read_committed() -> Iterator[None]:
    """Inside a caller's transaction, the block has that transaction's level."""
    connection = connections[entries.database()]
    must_set = connection.get_autocommit() and _may_be_stricter(connection) and not is_forbidden(connection)
    with transaction.atomic(using=connection.alias):
        # The statement must be the transaction's first. It goes through the driver's own cursor, because a project's
        # wrapper of Django's cursor may run a query before it.
        if must_set:
            with connection.wrap_database_errors, connection.connection.cursor() as cursor:
                cursor.execute("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
        yield


def is_forbidden(connection: BaseDatabaseWrapper) -> bool:
    """With a binary log of statements, InnoDB refuses to write at READ COMMITTED."""
    if connection.vendor != "mysql" or not _may_be_stricter(connection):
        return False
    with connection.cursor() as cursor:
        cursor.execute("SELECT @@log_bin AND @@binlog_format = 'STATEMENT'")
        return bool(cursor.fetchone()[0])


def _may_be_stricter(connection: BaseDatabaseWrapper) -> bool:
    if connection.vendor == "mysql":
        return bool(connection.settings_dict["OPTIONS"].get("isolation_level", "read committed") != "read committed")
    return connection.vendor == "postgresql"  # There, Django keeps the default of the role or the database.
