"""Checks that Orbit's tables in a project's MySQL or MariaDB database can store every character."""

from collections.abc import Iterator
from typing import Any

from django.apps import apps
from django.core.checks import CheckMessage, Warning
from django.db import connections, router

_APP_LABELS = ("orbit_outbox", "orbit_celery")
_COMPLETE_SETS = ("utf8mb4", "utf16", "utf16le", "utf32", "gb18030", "binary")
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
        if tables := {model._meta.db_table for model in models if router.allow_migrate_model(alias, model)}:
            yield from _check_database(alias, tables)


def _check_database(alias: str, tables: set[str]) -> Iterator[CheckMessage]:
    with connections[alias].cursor() as cursor:
        cursor.execute("SELECT @@character_set_database, @@character_set_connection")
        default_set, connection_set = cursor.fetchone()
        cursor.execute(_COLUMNS)
        columns = [(table, name) for table, name in cursor.fetchall() if table in tables]
    if connection_set not in _COMPLETE_SETS:
        yield _warning(
            f"The connection to the database {alias!r} uses the character set {connection_set}.",
            f"Set 'charset' to 'utf8mb4' in DATABASES[{alias!r}]['OPTIONS'], and in any SET NAMES statement.",
        )
    narrow = {table: name for table, name in columns if name and name not in _COMPLETE_SETS}
    if default_set not in _COMPLETE_SETS:  # `migrate` runs the check just before it creates the missing tables.
        narrow |= dict.fromkeys(tables - {table for table, _ in columns}, default_set)
    if narrow:
        names = " and ".join(sorted(set(narrow.values())))
        statements = " ".join(f"ALTER TABLE `{table}` CONVERT TO CHARACTER SET utf8mb4;" for table in sorted(narrow))
        yield _warning(
            f"Orbit's tables in the database {alias!r} use the character set {names}.",
            f"After `migrate`, run: {statements}",
        )


def _warning(problem: str, hint: str) -> CheckMessage:
    consequence = "Arguments, signals and results with other characters, such as emoji, cannot be stored."
    return Warning(f"{problem} {consequence}", hint=hint, id="orbit_sdk.W050")
