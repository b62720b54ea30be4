"""Chooses the database of atomic work, and limits how long it waits for a lock there."""

from collections.abc import Iterator
from contextlib import contextmanager

from django.db import connections, router
from django.db.backends.base.base import BaseDatabaseWrapper

from orbit_sdk.contrib.django.models import CompletionRecord, OutboxEntry
from orbit_sdk.errors import ConfigError

LOCK_WAIT_SECONDS = 5


def database_of(atomic: bool | str) -> str:
    """The alias for a value of the option. True means the outbox's, so that enqueues commit too. Raises ConfigError."""
    alias = atomic if isinstance(atomic, str) else router.db_for_write(OutboxEntry)
    if alias not in connections.settings:
        raise ConfigError(f"atomic names the database {alias!r}, which is not in DATABASES")
    if not router.allow_migrate_model(alias, CompletionRecord):
        model = CompletionRecord._meta.label_lower
        raise ConfigError(f"atomic needs a table in the database {alias!r}: let your routers migrate {model} there")
    if not connections.settings[alias]["AUTOCOMMIT"]:
        raise ConfigError(f"atomic cannot commit in the database {alias!r}, because its AUTOCOMMIT is off")
    return alias


@contextmanager
def limited_lock_wait(connection: BaseDatabaseWrapper) -> Iterator[None]:
    """Inside a transaction, limit the lock waits of the block only. On SQLite, the connection's `timeout` does."""
    with connection.cursor() as cursor:
        if connection.vendor == "postgresql":
            change = "set_config('lock_timeout', %s, true)"
            cursor.execute(f"SELECT current_setting('lock_timeout'), {change}", [f"{LOCK_WAIT_SECONDS}s"])
            before = cursor.fetchone()[0]
            yield  # After an error, the rollback restores the setting.
            cursor.execute(f"SELECT {change}", [before])
        elif connection.vendor == "mysql":
            setting = "@@SESSION.innodb_lock_wait_timeout"
            cursor.execute(f"SET @orbit_lock_wait = {setting}, {setting} = %s", [LOCK_WAIT_SECONDS])
            try:
                yield
            finally:
                # Django's own cursor refuses statements after an error, but the setting outlives the transaction.
                with connection.wrap_database_errors:
                    cursor.cursor.execute(f"SET {setting} = @orbit_lock_wait")
        else:
            yield


def is_temporary(connection: BaseDatabaseWrapper, error: Exception) -> bool:
    """Whether waiting can cure an OperationalError. SQLite also raises that class for a missing table."""
    return connection.vendor != "sqlite" or "locked" in str(error)
