"""Chooses the database of an atomic task or step, and checks its table of completion records."""

from django.db import ProgrammingError, connections, router
from django.db.backends.base.base import BaseDatabaseWrapper

from orbit_sdk.contrib.django.models import CompletionRecord, OutboxEntry
from orbit_sdk.errors import ConfigError


def database_of(atomic: bool | str) -> str:
    """Return the alias that the option `atomic` names.

    True means the outbox's database, so that the tasks which the function enqueues commit with it.
    """
    alias = atomic if isinstance(atomic, str) else router.db_for_write(OutboxEntry)
    if alias not in connections.settings:
        raise ConfigError(f"atomic names the database {alias!r}, which is not in DATABASES")
    if not connections.settings[alias]["AUTOCOMMIT"]:
        raise ConfigError(f"atomic cannot commit in the database {alias!r}, because its AUTOCOMMIT is off")
    return alias


def has_records(alias: str) -> bool:
    return has_table(alias, CompletionRecord._meta.db_table)


def has_table(alias: str, table: str) -> bool:
    # On PostgreSQL, this uses the search path, because django-tenants limits introspection to one schema.
    connection = connections[alias]
    if connection.vendor != "postgresql":
        return table in connection.introspection.table_names()
    with connection.cursor() as cursor:
        cursor.execute("SELECT to_regclass(%s) IS NOT NULL", [table])
        return bool(cursor.fetchone()[0])


def require_migration(alias: str) -> None:
    """Raise ConfigError if the routers never create the table here. A system check calls this, so it makes no query.

    Any alias of the same database counts, because a project may migrate through a second one to bypass its pooler.
    """
    name = connections.settings[alias]["NAME"]
    aliases = [other for other, database in connections.settings.items() if database["NAME"] == name]
    if not any(router.allow_migrate_model(other, CompletionRecord) for other in aliases):
        raise missing_table(alias)


def missing_table(alias: str) -> ConfigError:
    advice = f"let your routers migrate {CompletionRecord._meta.label_lower} there, and run `manage.py migrate`"
    return ConfigError(f"atomic needs a table in the database {alias!r}: {advice}")


def is_temporary(connection: BaseDatabaseWrapper, error: Exception) -> bool:
    """Whether waiting can cure the error. SQLite raises OperationalError for both a lock and a missing table."""
    return "locked" in str(error) if connection.vendor == "sqlite" else not isinstance(error, ProgrammingError)
