"""Chooses the database of atomic work, and tells which of its errors are temporary."""

from django.db import connections, router
from django.db.backends.base.base import BaseDatabaseWrapper

from orbit_sdk.contrib.django.models import CompletionRecord, OutboxEntry
from orbit_sdk.errors import ConfigError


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


def is_temporary(connection: BaseDatabaseWrapper, error: Exception) -> bool:
    """Whether waiting can cure an OperationalError. SQLite also raises that class for a missing table."""
    return connection.vendor != "sqlite" or "locked" in str(error)
