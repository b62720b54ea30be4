"""Changes PostgreSQL indexes while their table is in use, for migrations with `atomic = False`.

Every change can be repeated after an interruption, and queries have the old or the new index at all times.
"""

from typing import Any, Protocol


class Connection(Protocol):
    """The part of a Django connection that is needed here."""

    in_atomic_block: bool

    def cursor(self) -> Any: ...


class OnlineIndexes:
    """The indexes of one table."""

    def __init__(self, connection: Connection, table: str) -> None:
        self._connection = connection
        self._table = table
        # The server's backend has no search path for a concurrent statement, so all names are qualified.
        ((self._schema, size),) = self._rows(
            "SELECT relnamespace::regnamespace::text, pg_relation_size(oid) FROM pg_class WHERE oid = %s::regclass",
            table,
        )
        # A concurrent build waits for every older snapshot in the database, which a new table does not need.
        self._index = "INDEX CONCURRENTLY" if size and not connection.in_atomic_block else "INDEX"

    def replace(self, name: str, definition: str) -> None:
        self.create(f"{name}_new", definition)
        self.drop(name)
        self._execute(f"ALTER INDEX {self._schema}.{name}_new RENAME TO {name}")  # This blocks no query.

    def create(self, name: str, definition: str, *, unique: bool = False) -> None:
        """Build the index unless it exists. `definition` is the SQL that follows the table's name."""
        usable = "SELECT 1 FROM pg_index WHERE indexrelid = to_regclass(%s) AND indisvalid"
        if self._rows(usable, f"{self._schema}.{name}"):
            return
        self.drop(name)  # An interrupted build leaves an invalid index.
        kind = f"UNIQUE {self._index}" if unique else self._index
        self._execute(f"CREATE {kind} {name} ON {self._schema}.{self._table} {definition}")

    def drop(self, name: str) -> None:
        self._execute(f"DROP {self._index} IF EXISTS {self._schema}.{name}")

    def _execute(self, statement: str) -> None:
        with self._connection.cursor() as cursor:
            cursor.execute(statement)

    def _rows(self, query: str, *values: str) -> list[Any]:
        with self._connection.cursor() as cursor:
            cursor.execute(query, values)
            return list(cursor.fetchall())
