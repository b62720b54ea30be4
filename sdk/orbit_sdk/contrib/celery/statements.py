"""Runs as plain SQL the statements that every Celery task needs.

The ORM takes longer to build them than a short task runs. They all use the outbox's database.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from django.db import connections, models
from django.db.backends.base.base import BaseDatabaseWrapper

from orbit_sdk.contrib.celery.models import Delivery, Revocation
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.contrib.django.outbox.batches import Statement


def insert(deliveries: Sequence[Delivery]) -> None:
    with connections[entries.database()].cursor() as cursor:
        cursor.execute(*insert_statement(deliveries))


def insert_statement(deliveries: Sequence[Delivery]) -> Statement:
    connection = connections[entries.database()]
    names = _columns(Delivery)
    columns = ", ".join(map(connection.ops.quote_name, names))
    row = f"({', '.join(['%s'] * len(names))})"
    rows = ", ".join([row] * len(deliveries))
    values = [_plain(getattr(delivery, name)) for delivery in deliveries for name in names]
    return Statement(f"INSERT INTO {Delivery._meta.db_table} ({columns}) VALUES {rows}", values)


def find[M: models.Model](model: type[M], key: str) -> M | None:
    """On MySQL, the row's boolean fields are 0 and 1."""
    connection = connections[entries.database()]
    columns = ", ".join(map(connection.ops.quote_name, _columns(model)))
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT {columns} FROM {model._meta.db_table} WHERE {model._meta.pk.name} = %s", [key])
        values = cursor.fetchone()
    return None if values is None else model(*values)


def update(model: type[models.Model], fields: Mapping[str, object], *, where: Mapping[str, object]) -> bool:
    """Return whether a row has matched `where`."""
    connection = connections[entries.database()]
    with connection.cursor() as cursor:
        cursor.execute(_update_sql(connection, model, fields, where), _values(fields, where))
        return bool(cursor.rowcount)


def delete(model: type[models.Model], keys: Collection[str]) -> None:
    """The ORM would add a transaction, and read every row if the project has a receiver for all deletions."""
    table, placeholders = model._meta.db_table, ", ".join(["%s"] * len(keys))
    with connections[entries.database()].cursor() as cursor:
        cursor.execute(f"DELETE FROM {table} WHERE {model._meta.pk.name} IN ({placeholders})", list(keys))


def claim(fields: Mapping[str, object], *, where: Mapping[str, object]) -> Delivery | None:
    """Set `fields` in the delivery that matches `where` and return it, or return None if there is none.

    The same read sets `may_be_revoked`, which saves the attempt a query.
    """
    connection, table = connections[entries.database()], Delivery._meta.db_table
    is_revoked = " OR ".join(
        f"EXISTS (SELECT 1 FROM {Revocation._meta.db_table} r WHERE r.{column} = {table}.id_digest)"
        for column in ("id_digest", "subject")
    )
    columns = ", ".join([*map(connection.ops.quote_name, _columns(Delivery)), is_revoked])
    can_return = connection.vendor == "postgresql"
    with connection.cursor() as cursor:
        if can_return:
            sql = f"{_update_sql(connection, Delivery, fields, where)} RETURNING {columns}"
            cursor.execute(sql, _values(fields, where))
        else:
            cursor.execute(f"SELECT {columns} FROM {table} WHERE {_pairs(connection, where, ' AND ')}", _values(where))
        row = cursor.fetchone()
    if row is None:
        return None
    if not can_return and not update(Delivery, fields, where=where):  # The row has changed since it was read.
        return None
    *column_values, may_be_revoked = row
    delivery = Delivery(*column_values)
    vars(delivery).update(fields, may_be_revoked=bool(may_be_revoked))
    return delivery


def _update_sql(
    connection: BaseDatabaseWrapper, model: type[models.Model], fields: Iterable[str], where: Iterable[str]
) -> str:
    changes, conditions = _pairs(connection, fields, ", "), _pairs(connection, where, " AND ")
    return f"UPDATE {model._meta.db_table} SET {changes} WHERE {conditions}"


def _pairs(connection: BaseDatabaseWrapper, names: Iterable[str], separator: str) -> str:
    return separator.join(f"{connection.ops.quote_name(name)} = %s" for name in names)


def _values(*groups: Mapping[str, object]) -> list[Any]:
    return [_plain(value) for group in groups for value in group.values()]


def _columns(model: type[models.Model]) -> list[str]:
    return [field.attname for field in model._meta.fields]


def _plain(value: object) -> Any:
    return value.value if isinstance(value, models.Choices) else value
