"""The cursor of the PostgreSQL backend, which sends the connection's preamble along with a statement."""

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final

from django.db import OperationalError

from tasks_app.databases.plain_values import Parameters, with_plain_values
from tasks_app.databases.postgresql.drivers import IS_PSYCOPG2, Cursor

if TYPE_CHECKING:
    from tasks_app.databases.postgresql.base import DatabaseWrapper

_FLAGS: Final = re.IGNORECASE | re.DOTALL
# Matches a packet that has only SELECTs, none of which locks rows.
_PLAIN_READ: Final = re.compile(r"[\s(]*SELECT\b(?!.*(\bFOR\s+(UPDATE|NO|KEY|SHARE)\b|;(?![\s(]*SELECT\b)))", _FLAGS)
_WRITE: Final = re.compile(r"\s*(INSERT|UPDATE|DELETE|MERGE|WITH)\b", _FLAGS)
# These statements cannot run in a transaction, so they get no preamble. They therefore lack Orbit's `search_path`, and
# must name the schema of each table or index.
_NEEDS_NO_TRANSACTION: Final = re.compile(
    r"\s*(VACUUM|(CREATE|DROP)\s+(DATABASE|(UNIQUE\s+)?INDEX\s+CONCURRENTLY))\b", _FLAGS
)
_NUL_IN_SEARCHES: Final = "\x01\uffff"  # sorts next to NUL, and is neither printable nor valid in JSON


def _searchable(query: str, args: Parameters) -> Parameters:
    """Replaces NUL, which the drivers refuse to send, so that a search for it finds nothing instead of failing."""
    values = args if isinstance(args, Sequence) else ()
    if any(isinstance(value, str) and "\0" in value for value in values) and _PLAIN_READ.match(query):
        return [value.replace("\0", _NUL_IN_SEARCHES) if isinstance(value, str) else value for value in values]
    return args


class CursorWrapper:
    def __init__(self, cursor: Cursor, connection: DatabaseWrapper) -> None:
        self.cursor = cursor
        self._connection = connection

    def execute(self, query: str, args: Parameters = None) -> None:
        """Executes a statement. Retries a plain read outside a transaction if its connection was lost."""
        query, args = with_plain_values(query, args)
        args = _searchable(query, args)
        try:
            return self._execute(query, args)
        except OperationalError:
            may_retry = self._connection.is_lost and self._connection.autocommit and _PLAIN_READ.match(query)
            if not may_retry:
                raise
        self._connection.ensure_connection()
        self.cursor = self._connection.create_cursor().cursor
        return self._execute(query, args)

    def _execute(self, query: str, args: Parameters) -> None:
        is_standalone = self._connection.autocommit
        if is_standalone and _NEEDS_NO_TRANSACTION.match(query):
            with self._connection.without_session_settings(), self._connection.round_trip():
                self.cursor.execute(query, args)
            return
        preamble = self._connection.preamble(is_standalone_read=is_standalone and bool(_PLAIN_READ.match(query)))
        # A standalone write commits, so it is checked for replication warnings.
        with self._connection.round_trip(commits=is_standalone and _WRITE.match(query) is not None):
            self.cursor.execute("; ".join([*preamble, query]), args)
        for _ in preamble:
            self.nextset()

    def executemany(self, query: str, rows: Iterable[Parameters]) -> None:
        for args in rows:
            self._execute(query, args)

    def nextset(self) -> bool | None:
        """Advances to the result of the packet's next statement. psycopg2 keeps only the last result."""
        return None if IS_PSYCOPG2 else self.cursor.nextset()

    def fetchall(self) -> list[tuple[Any, ...]]:
        """Returns the remaining rows. As on the other engines, a statement without a result has none."""
        has_result = self.cursor.description is not None if IS_PSYCOPG2 else self.cursor.rownumber is not None
        return self.cursor.fetchall() if has_result else []

    def __iter__(self) -> Iterator[tuple[Any, ...]]:
        return iter(self.cursor)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.cursor, name)
