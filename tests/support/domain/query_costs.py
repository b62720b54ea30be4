"""Measures the database's work in statements, rows and query plans."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

from django.db import connection, transaction

from tests.support.plans import explain

BACKLOG = 1000
# How much more than without the backlog: a few rows on the way of a seek, not one for each held task.
ROWS_MORE_MAX, STEPS_MORE_MAX = 30, 3000

# Only live rows, because the number of dead ones depends on the server's other transactions.
_POSTGRESQL_ROWS_READ = """
    SELECT sum(CASE relkind WHEN 'r' THEN pg_stat_get_xact_tuples_returned(oid) ELSE 0 END
        + pg_stat_get_xact_tuples_fetched(oid))::int
    FROM pg_class WHERE oid >= 16384 AND relnamespace = 'orbit'::regnamespace
"""


def work_of(action: Callable[[], Any]) -> int:
    """Rows read (servers) or steps made (SQLite) by this connection while `action` runs."""
    if connection.vendor == "postgresql":
        with rows_by_packet() as packets:
            action()
        return sum(rows for _, rows in packets)
    if connection.vendor == "mysql":
        idle = -_rows_read() + _rows_read()  # asking reads rows too
        before = _rows_read()
        action()
        return _rows_read() - before - idle
    steps = 0

    def step() -> None:
        nonlocal steps
        steps += 1

    connection.ensure_connection()
    connection.connection.set_progress_handler(step, 1)
    try:
        action()
    finally:
        connection.connection.set_progress_handler(None, 0)
    return steps


@contextmanager
def rows_by_packet() -> Iterator[list[tuple[str, int]]]:
    """Each packet that this connection sends to PostgreSQL, with the number of rows that it read."""
    packets: list[tuple[str, int]] = []

    def rows_read() -> int:
        cursor = connection.create_cursor()  # Execute wrappers do not see this cursor.
        cursor.execute(_POSTGRESQL_ROWS_READ)
        return cursor.fetchone()[0]

    def measure(execute: Any, sql: str, *rest: Any) -> None:
        # The server resets its counters between transactions.
        with transaction.atomic() if connection.get_autocommit() else nullcontext():
            before = rows_read()
            execute(sql, *rest)
            packets.append((sql, rows_read() - before))

    with connection.execute_wrapper(measure):
        yield packets


def _rows_read() -> int:
    with connection.cursor() as cursor:
        cursor.execute("SHOW SESSION STATUS LIKE 'Handler_read%'")
        return sum(int(value) for _, value in cursor.fetchall())


def assert_not_more(loaded: int, alone: int) -> None:
    more = STEPS_MORE_MAX if connection.vendor == "sqlite" else ROWS_MORE_MAX
    assert loaded <= alone + more, f"{loaded} with the backlog, {alone} without"


@contextmanager
def statements() -> Iterator[list[tuple[str, Any]]]:
    """Every statement of this connection, those of a script one by one, each with its parameters."""
    seen: list[tuple[str, Any]] = []

    def record(execute: Any, sql: str, params: Any, many: bool, context: Any) -> Any:
        position = 0
        for statement in sql.split("; "):
            count = statement.count("%s")
            seen.append((statement, (params or ())[position : position + count]))
            position += count
        return execute(sql, params, many, context)

    with connection.execute_wrapper(record):
        yield seen


def plan_of(sql: str, params: Any) -> list[str]:
    """A line per table that the plan touches."""
    return [" ".join(str(value) for value in line.values()) for line in explain(sql, params)]
