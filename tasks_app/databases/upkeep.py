"""Checks the database at startup and refreshes its index statistics, through the `upkeep.py` of its engine."""

import re
from typing import Any

import django
from django.core.exceptions import ImproperlyConfigured
from django.db import NotSupportedError, connection
from django.db.backends.base.base import BaseDatabaseWrapper

from tasks_app.databases.backend import backend_of


def require_supported_database(connection: BaseDatabaseWrapper, *, before_migration: bool = False) -> None:
    """Raises ImproperlyConfigured with a line for each fault."""
    try:
        faults = backend_of(connection).upkeep.faults(before_migration=before_migration)
    except NotSupportedError as error:  # Django checks the version as it connects, and may need a newer one than Orbit.
        connection.close()
        faults = [f"Django {django.get_version()} does not support this database: {error}"]
    if faults:
        raise ImproperlyConfigured("the database is misconfigured:\n" + "\n".join(f"- {fault}" for fault in faults))


def server_faults(connection: BaseDatabaseWrapper) -> list[str]:
    return backend_of(connection).upkeep.faults(before_migration=False)


def first_row(connection: BaseDatabaseWrapper, sql: str) -> tuple[Any, ...]:
    with connection.cursor() as cursor:
        cursor.execute(sql)
        row = cursor.fetchone()
    assert row is not None
    return row


def parse_version(text: str) -> tuple[int, ...]:
    # "5.5.5-10.11.19-MariaDB": old MariaDB servers put a replication prefix ahead of their version.
    return tuple(int(number) for number in re.findall(r"\d+", text.removeprefix("5.5.5-"))[:3])


def dotted(version: tuple[int, ...]) -> str:
    return ".".join(str(number) for number in version)


class StatisticsRefresh:
    def __init__(self) -> None:
        # Each table's rows at its last ANALYZE, which only MySQL needs. The key includes the database server, because
        # one that takes over needs its own ANALYZE.
        self._rows_when_analyzed: dict[tuple[str, str], int] = {}

    def step(self) -> None:
        tables = sorted(name for name in connection.introspection.django_table_names() if name.startswith("orbit_"))
        backend_of(connection).upkeep.refresh_statistics(tables, self._rows_when_analyzed)
