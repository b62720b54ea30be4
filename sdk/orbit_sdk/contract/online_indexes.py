"""Changes PostgreSQL indexes while their table is in use, for migrations with `atomic = False`.

Every change can be repeated after an interruption, and queries have the old or the new index at all times.
"""

from typing import Any, Protocol

SMALL_TABLE_BYTES = 16 * 1024 * 1024  # Up to this size, a plain build is tried first, although it blocks writes.
LOCK_TIMEOUT_MS = 1_500  # longer than the second after which autovacuum gives up its lock


class Connection(Protocol):
    in_atomic_block: bool

    def cursor(self) -> Any: ...


class OnlineIndexes:
    def __init__(self, connection: Connection, table: str) -> None:
        self._connection = connection
        self._table = table
        # The server's backend sets its search path only in transactions, in which CONCURRENTLY cannot run.
        ((self._schema, size),) = self._rows(
            "SELECT relnamespace::regnamespace::text, pg_relation_size(oid) FROM pg_class WHERE oid = %s::regclass",
            table,
        )
        self._is_small = size <= SMALL_TABLE_BYTES
        # An empty table needs no concurrent change, and a transaction does not allow one.
        self._index_keyword = "INDEX CONCURRENTLY" if size and not connection.in_atomic_block else "INDEX"

    def replace(self, name: str, definition: str) -> None:
        self.create(f"{name}_new", definition)
        self.drop(name)
        self._execute(f"ALTER INDEX {self._schema}.{name}_new RENAME TO {name}")  # This blocks no query.

    def create(self, name: str, definition: str, *, unique: bool = False) -> None:
        """Build the index unless it exists. `definition` is the SQL that follows the table's name."""
        if self._is_usable(name):
            return
        self.drop(name)  # An interrupted build leaves an invalid index.
        create = "CREATE UNIQUE" if unique else "CREATE"
        target = f"{name} ON {self._schema}.{self._table} {definition}"
        # A concurrent build waits for every older snapshot, so a small table gets a plain one if its lock is free.
        if self._is_small and not self._connection.in_atomic_block:
            self._execute_unless_locked(f"{create} INDEX {target}")
        if not self._is_usable(name):
            self._execute(f"{create} {self._index_keyword} {target}")

    def drop(self, name: str) -> None:
        self._execute(f"DROP {self._index_keyword} IF EXISTS {self._schema}.{name}")

    def _is_usable(self, name: str) -> bool:
        query = "SELECT 1 FROM pg_index WHERE indexrelid = to_regclass(%s) AND indisvalid"
        return bool(self._rows(query, f"{self._schema}.{name}"))

    def _execute_unless_locked(self, statement: str) -> None:
        """Writes to the table queue up behind the statement while it waits for its lock."""
        self._execute(
            f"DO $$ BEGIN SET LOCAL lock_timeout = {LOCK_TIMEOUT_MS}; {statement};"
            " EXCEPTION WHEN lock_not_available OR deadlock_detected THEN NULL; END $$"
        )

    def _execute(self, statement: str) -> None:
        with self._connection.cursor() as cursor:
            cursor.execute(statement)

    def _rows(self, query: str, *values: str) -> list[Any]:
        with self._connection.cursor() as cursor:
            cursor.execute(query, values)
            return list(cursor.fetchall())
