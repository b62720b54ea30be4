"""Runs as plain SQL the statements that every Celery task needs, and changes many deliveries without deadlocks.

The ORM takes longer to build the statements than a short task runs. They all use the outbox's database.

The project's transactions lock deliveries in any order. A bulk change that held some rows while it waited for others
could deadlock with them. So it works in *parts*, each in its own transaction. The first part is all the rows that
nobody has locked. Each remaining row is then a part by itself, so the change holds no other row while it waits.
"""

import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache
from typing import Any, Self

from django.db import connections, models, transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from orbit_sdk.contrib.celery.models import Delivery, Revocation
from orbit_sdk.contrib.django.outbox import clock, entries
from orbit_sdk.contrib.django.outbox.batches import Statement

_TABLE = Delivery._meta.db_table
_NAMES = [field.attname for field in Delivery._meta.fields]
_COLUMNS = ", ".join(f"{_TABLE}.{name}" for name in _NAMES)
_MAY_BE_REVOKED = " OR ".join(
    f"EXISTS (SELECT 1 FROM {Revocation._meta.db_table} r WHERE r.{column} = {_TABLE}.id_digest)"
    for column in ("id_digest", "subject")
)

# Changes the locked rows of one part inside its transaction, and returns the rows to report to the caller.
Action = Callable[[list[Delivery]], list[Delivery]]


class FromNow(float):
    """A time some seconds from now. `insert` counts them from the database's clock, and other code from this one's."""

    seconds: float

    def __new__(cls, seconds: float = 0.0) -> Self:
        moment = super().__new__(cls, time.time() + seconds)
        moment.seconds = seconds
        return moment


def insert(deliveries: Sequence[Mapping[str, object]]) -> None:
    _execute(*insert_statement(deliveries))


def insert_statement(deliveries: Sequence[Mapping[str, object]]) -> Statement:
    """Each delivery is given by its fields, and must have `origin_at`. The others get the model's defaults."""
    now_us_sql = clock.now_us_sql(entries.database())
    rows, values = [], []
    for delivery in deliveries:
        markers = []
        for value in {**_defaults(), **delivery}.values():
            if now_us_sql is not None and isinstance(value, FromNow):
                markers.append(f"{now_us_sql} / 1e6 + %s")
                values.append(value.seconds)
            else:
                markers.append("%s")
                values.append(_plain(value))
        rows.append(f"({', '.join(markers)})")
    return Statement(f"INSERT INTO {_TABLE} ({', '.join(_NAMES)}) VALUES {', '.join(rows)}", values)


@cache
def _defaults() -> dict[str, object]:
    """Return a value for each of `_NAMES`, in that order."""
    return {field.attname: _plain(field.get_default()) for field in Delivery._meta.fields}


def exists(reference: str) -> bool:
    return bool(_execute(f"SELECT 1 FROM {_TABLE} WHERE reference = %s", [reference]))


def update(fields: Mapping[str, object], *, where: Mapping[str, object]) -> bool:
    """Return whether any row matched `where`."""
    with connections[entries.database()].cursor() as cursor:
        cursor.execute(_update_sql(fields, where), _values(fields, where))
        return bool(cursor.rowcount)


def delete(references: Collection[str]) -> None:
    """The ORM would add a transaction, and read every row if the project has a receiver for all deletions."""
    _execute(f"DELETE FROM {_TABLE} {_where(references)}", list(references))


def start(fields: Mapping[str, object], *, where: Mapping[str, object]) -> Delivery | None:
    """Record an attempt's start by setting `fields` in the row that matches `where`. Return that row, or None.

    The same read sets `may_be_revoked`, which saves the attempt a query.
    """
    connection = connections[entries.database()]
    columns = f"{_COLUMNS}, {_MAY_BE_REVOKED}"
    can_return = connection.vendor == "postgresql"
    with connection.cursor() as cursor:
        if can_return:
            sql = f"{_update_sql(fields, where)} RETURNING {columns}"
            cursor.execute(sql, _values(fields, where))
        else:
            cursor.execute(f"SELECT {columns} FROM {_TABLE} WHERE {_pairs(where, ' AND ')}", _values(where))
        row = cursor.fetchone()
    if row is None:
        return None
    if not can_return and not update(fields, where=where):  # The row has changed since it was read.
        return None
    *column_values, may_be_revoked = row
    delivery = Delivery(*column_values)
    vars(delivery).update(fields, may_be_revoked=bool(may_be_revoked))
    return delivery


def _update_sql(fields: Iterable[str], where: Iterable[str]) -> str:
    return f"UPDATE {_TABLE} SET {_pairs(fields, ', ')} WHERE {_pairs(where, ' AND ')}"


def _pairs(names: Iterable[str], separator: str) -> str:
    return separator.join([f"{name} = %s" for name in names])


def _values(*groups: Mapping[str, object]) -> list[Any]:
    return [_plain(value) for group in groups for value in group.values()]


def _plain(value: object) -> Any:
    if isinstance(value, FromNow):  # A driver may not know the subclass.
        return float(value)
    return value.value if isinstance(value, models.Choices) else value


def change_many(references: Collection[str], act: Action, *, only_waiting: bool = False) -> list[Delivery]:
    return [delivery for part in change_parts(references, act, only_waiting=only_waiting) for delivery in part]


def change_parts(references: Collection[str], act: Action, *, only_waiting: bool) -> Iterator[list[Delivery]]:
    """Yield the result of `act` after each transaction."""
    connection = connections[entries.database()]
    remaining = set(references)
    lock = "FOR UPDATE" if connection.features.has_select_for_update else ""
    skip = "SKIP LOCKED" if connection.features.has_select_for_update_skip_locked else ""
    # `IS TRUE` keeps the database from choosing the index of states instead of the primary key.
    condition = "AND (state = 'WAITING') IS TRUE" if only_waiting else ""

    def change_part(part: Collection[str], locking: str) -> list[Delivery]:
        with read_committed():
            entries.begin_writing(connection.alias)
            locked = _read(part, f"{condition} ORDER BY reference {locking}")
            remaining.difference_update(delivery.reference for delivery in locked)
            return act(locked)

    if remaining:
        yield change_part(references, f"{lock} {skip}")
    if remaining:
        for busy in _read(remaining, f"{condition} ORDER BY reference"):
            yield change_part([busy.reference], lock)


def update_many(locked: list[Delivery], **fields: Any) -> list[Delivery]:
    """Set columns of the locked rows in one statement, and return `locked`. The objects keep their old values.

    A field's value is either one for all rows, or a dictionary with a value for each reference.
    """
    references = [delivery.reference for delivery in locked]
    assignments, values = [], []
    for name, value in fields.items():
        if isinstance(value, dict):
            assignments.append(f"{name} = CASE reference {'WHEN %s THEN %s ' * len(references)}END")
            for reference in references:
                values += [reference, value[reference]]
        else:
            assignments.append(f"{name} = %s")
            values.append(value)
    if locked:
        _execute(f"UPDATE {_table()} SET {', '.join(assignments)} {_where(references)}", [*values, *references])
    return locked


def _read(references: Collection[str], clauses: str) -> list[Delivery]:
    rows = _execute(f"SELECT {_COLUMNS} FROM {_table()} {_where(references)} {clauses}", list(references))
    return [Delivery(*row) for row in rows]


def _table() -> str:
    """On MySQL, force the primary key, so that no further rows are locked."""
    if connections[entries.database()].vendor == "mysql":
        return f"{_TABLE} FORCE INDEX (PRIMARY)"
    return _TABLE


def _where(references: Collection[str]) -> str:
    return f"WHERE reference IN ({', '.join(['%s'] * len(references))})"


def _execute(statement: str, values: Sequence[Any]) -> list[Any]:
    with connections[entries.database()].cursor() as cursor:
        cursor.execute(statement, values)
        return list(cursor.fetchall()) if cursor.description else []


@contextmanager
def read_committed() -> Iterator[None]:
    """Open a transaction at READ COMMITTED. Inside a caller's transaction, the block has that transaction's level.

    At a stricter level, a transaction reads from the snapshot of its first query. The last task of a chord could then
    miss the results of the others, and nothing would send the chord's callback.
    """
    connection = connections[entries.database()]
    must_set = connection.get_autocommit() and _may_be_stricter(connection) and not forbids_read_committed(connection)
    with transaction.atomic(using=connection.alias):
        # The statement must be the transaction's first. It goes through the driver's own cursor, because a project's
        # wrapper of Django's cursor may run a query before it.
        if must_set:
            with connection.wrap_database_errors, connection.connection.cursor() as cursor:
                cursor.execute("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
        yield


def forbids_read_committed(connection: BaseDatabaseWrapper) -> bool:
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
