"""Checks at startup that the database supports Orbit's guarantees: version, settings, tables and character set."""

import re
from typing import Any

import django
from django.core.exceptions import ImproperlyConfigured
from django.db import NotSupportedError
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
