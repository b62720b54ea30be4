"""Combines the error codes of all engines. They do not overlap, so an error is classified without its connection."""

from typing import Final

from tasks_app.databases.backend import Errors
from tasks_app.databases.mysql.errors import MySQLErrors
from tasks_app.databases.postgresql.errors import PostgreSQLErrors
from tasks_app.databases.sqlite.errors import SQLiteErrors

ENGINES: Final[tuple[Errors, ...]] = (MySQLErrors(), PostgreSQLErrors(), SQLiteErrors())

ROLLED_BACK_CODES: Final = frozenset(code for engine in ENGINES for code in engine.rolled_back_codes)
WRITES_REFUSED_CODES: Final = frozenset(code for engine in ENGINES for code in engine.writes_refused_codes)
