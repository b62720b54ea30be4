"""Checks that Orbit's tables in a project's MySQL or MariaDB database can store every character."""

from collections.abc import Iterator
from typing import Any

from django.apps import apps
from django.core.checks import CheckMessage, Warning
from django.db import connections, router

_APP_LABELS = ("orbit_outbox", "orbit_celery")
_UNICODE_SETS = ("utf8mb4", "utf16", "utf16le", "utf32", "gb18030", "binary")  # They can store every character.
_COLUMNS = (
    "SELECT DISTINCT table_name, character_set_name FROM information_schema.columns"
    " WHERE table_schema = DATABASE() AND table_name LIKE 'orbit%'"
)


def check_character_sets(app_configs: Any, databases: Any = None, **kwargs: Any) -> Iterator[CheckMessage]:
    """Report connections and tables that refuse some text. These are warnings, because all other tasks work."""
    models = [model for model in apps.get_models() if model._meta.app_label in _APP_LABELS]
    for alias in databases or ():
        if connections[alias].vendor != "mysql":
            continue
        tables = {model._meta.db_table for model in models if router.allow_migrate_model(alias, model)}
        if tables:
            yield from _check_database(alias, tables)


def _check_database(alias: str, tables: set[str]) -> Iterator[CheckMessage]:
    with connections[alias].cursor() as cursor:
        cursor.execute("SELECT @@character_set_database, @@character_set_connection")
        default_set, connection_set = cursor.fetchone()
        cursor.execute(_COLUMNS)
        columns = [(table, charset) for table, charset in cursor.fetchall() if table in tables]
    if connection_set not in _UNICODE_SETS:
        yield _warning(
            f"The connection to the database {alias!r} uses the character set {connection_set}.",
            f"Set 'charset' to 'utf8mb4' in DATABASES[{alias!r}]['OPTIONS'], and in any SET NAMES statement.",
        )
    # A column that stores no text has no character set.
    limited_tables = {table: charset for table, charset in columns if charset and charset not in _UNICODE_SETS}
    # `migrate` runs this check just before it creates the missing tables, which will get the default set.
    if default_set not in _UNICODE_SETS:
        missing_tables = tables - {table for table, _ in columns}
        limited_tables |= dict.fromkeys(missing_tables, default_set)
    if limited_tables:
        names = " and ".join(sorted(set(limited_tables.values())))
        statements = " ".join(
            f"ALTER TABLE `{table}` CONVERT TO CHARACTER SET utf8mb4;" for table in sorted(limited_tables)
        )
        yield _warning(
            f"Orbit's tables in the database {alias!r} use the character set {names}.",
            f"After `migrate`, run: {statements}",
        )


def _warning(problem: str, hint: str) -> CheckMessage:
    consequence = "Arguments, signals and results with other characters, such as emoji, cannot be stored."
    return Warning(f"{problem} {consequence}", hint=hint, id="orbit_sdk.W050")
