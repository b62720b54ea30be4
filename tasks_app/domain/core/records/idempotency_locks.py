"""Makes a request wait for an uncommitted one with the same idempotency key.

Otherwise a repeat could find no record and be refused, although the first request then commits.
"""

from collections.abc import Iterable

from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import Tx
from tasks_app.models import Operation


def queries(tx: Tx, namespace_id: str, operation: Operation, keys: Iterable[str]) -> list[Query]:
    """Returns the queries that must precede the locking read of these keys' records. Some engines need none."""
    return tx.dialect.key_locks([f"{namespace_id} {operation.value} {key}" for key in keys])


def acquire(tx: Tx, namespace_id: str, operation: Operation, key: str) -> None:
    tx.script(queries(tx, namespace_id, operation, [key]))
