"""Runs the statements that every Celery task needs. The ORM takes longer to build them than a short task runs."""

from collections.abc import Mapping
from typing import Any, TypeVar

from django.db import connections, models

from orbit_sdk.contrib.django.outbox import entries

M = TypeVar("M", bound=models.Model)


def insert(row: models.Model) -> None:
    connection, names = connections[entries.database()], _columns(type(row))
    columns, placeholders = ", ".join(map(connection.ops.quote_name, names)), ", ".join(["%s"] * len(names))
    values = [_plain(getattr(row, name)) for name in names]
    with connection.cursor() as cursor:
        cursor.execute(f"INSERT INTO {row._meta.db_table} ({columns}) VALUES ({placeholders})", values)


def find(model: type[M], key: str) -> M | None:
    """The row with this primary key. MySQL returns its flags as 0 and 1."""
    connection = connections[entries.database()]
    columns = ", ".join(map(connection.ops.quote_name, _columns(model)))
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT {columns} FROM {model._meta.db_table} WHERE {model._meta.pk.name} = %s", [key])
        values = cursor.fetchone()
    return None if values is None else model(*values)


def update(model: type[models.Model], fields: Mapping[str, object], *, where: Mapping[str, object]) -> bool:
    """Return whether a row had the values in `where`."""
    connection = connections[entries.database()]
    changes = ", ".join(f"{connection.ops.quote_name(name)} = %s" for name in fields)
    conditions = " AND ".join(f"{connection.ops.quote_name(name)} = %s" for name in where)
    values = [_plain(value) for value in (*fields.values(), *where.values())]
    with connection.cursor() as cursor:
        cursor.execute(f"UPDATE {model._meta.db_table} SET {changes} WHERE {conditions}", values)
        return bool(cursor.rowcount)


def _columns(model: type[models.Model]) -> list[str]:
    return [field.attname for field in model._meta.fields]


def _plain(value: object) -> Any:
    return value.value if isinstance(value, models.Choices) else value
