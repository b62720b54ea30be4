"""Changes many deliveries at once, without deadlocks.

The project's transactions lock deliveries in any order. A bulk change that held some rows while it waited for others
could deadlock with them. So it works in *parts*, each in its own transaction. The first part is all the rows that
nobody has locked. Each remaining row is then a part by itself, so the change holds no other row while it waits.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any

from django.db import connections

from orbit_sdk.contrib.celery.isolation import read_committed
from orbit_sdk.contrib.celery.models import Delivery
from orbit_sdk.contrib.django.outbox import entries

_COLUMNS = ", ".join(f"{Delivery._meta.db_table}.{field.attname}" for field in Delivery._meta.fields)

# Changes the locked rows of one part inside its transaction, and returns the rows to report to the caller.
Action = Callable[[list[Delivery]], list[Delivery]]


def change(references: Collection[str], act: Action, *, only_waiting: bool = False) -> list[Delivery]:
    """Lock the deliveries part by part, and call `act` with each part. Return the results of `act` as one list."""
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


def update(locked: list[Delivery], **fields: Any) -> list[Delivery]:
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
    """Return the table's name. On MySQL, force the primary key, so that no further rows are locked."""
    if connections[entries.database()].vendor == "mysql":
        return f"{Delivery._meta.db_table} FORCE INDEX (PRIMARY)"
    return Delivery._meta.db_table


def _where(references: Collection[str]) -> str:
    return f"WHERE reference IN ({', '.join(['%s'] * len(references))})"


def _execute(statement: str, values: Sequence[Any]) -> list[Any]:
    with connections[entries.database()].cursor() as cursor:
        cursor.execute(statement, values)
        return list(cursor.fetchall()) if cursor.description else []
