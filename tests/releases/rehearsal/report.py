"""A long transaction that has read every table, as a report or a dump has."""

import re
from typing import Self

from tests.support import engine
from tests.support.databases import connect

POSTGRESQL_TABLES = "SELECT (schemaname || '.' || tablename)::regclass::text FROM pg_tables WHERE tableowner = user"
POSTGRESQL_WAITS = """
    SELECT relation::regclass::text FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY(pg_blocking_pids(pid))
"""
FOREIGN_KEYS = """
    SELECT CONCAT(table_name, ' ', referenced_table_name) FROM information_schema.referential_constraints
    WHERE constraint_schema = DATABASE()
"""
SCHEMA_CHANGE = re.compile(r"(ALTER|CREATE|DROP|RENAME) ")


class Report:
    """Holds the tables of a database open until they are released, or until the end of its block."""

    def __init__(self, database_url: str) -> None:
        self._url = database_url
        self._is_postgresql = engine.chosen_engine() == engine.POSTGRESQL
        self._connection = connect(database_url)
        self._tables = set(self._values(POSTGRESQL_TABLES if self._is_postgresql else "SHOW TABLES"))
        self._read_tables()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._connection.close()

    def awaited_tables(self) -> set[str]:
        """The tables for which a schema change waits. One that waits for the whole transaction awaits them all."""
        if self._is_postgresql:
            awaited = set(self._values(POSTGRESQL_WAITS))
            return self._tables if None in awaited else awaited
        named = set(re.findall(r"\w+", " ".join(self._waiting_changes())))
        if not named or not self._tables.isdisjoint(named):
            return self._tables & named
        # MySQL also locks the tables at the other end of the changed one's foreign keys.
        links = [set(pair.split()) for pair in self._values(FOREIGN_KEYS)]
        return {table for link in links if link & named for table in link & self._tables}

    def release(self, tables: set[str]) -> None:
        """A second transaction takes over the other tables before the first ends."""
        first, self._connection = self._connection, connect(self._url)
        self._tables = self._tables - tables
        self._read_tables()
        first.close()

    def _waiting_changes(self) -> list[str]:
        """MySQL's `information_schema.processlist` fails while a session runs a statement that contains bytes."""
        (database,) = self._values("SELECT DATABASE()")
        cursor = self._connection.cursor()
        cursor.execute("SET character_set_results = binary")
        cursor.execute("SHOW FULL PROCESSLIST")
        sessions = cursor.fetchall()
        cursor.execute("SET character_set_results = utf8mb4")
        statements = [
            statement.decode(errors="replace")
            for _id, _user, _host, its_database, _command, _seconds, state, statement, *_more in sessions
            if its_database == database.encode() and statement and (state or b"").endswith(b"metadata lock")
        ]
        return list(filter(SCHEMA_CHANGE.search, statements))

    def _read_tables(self) -> None:
        self._connection.cursor().execute("BEGIN")
        for table in self._tables:
            self._values(f"SELECT COUNT(*) FROM {table}")

    def _values(self, query: str) -> list:
        cursor = self._connection.cursor()
        cursor.execute(query)
        return [value for (value,) in cursor.fetchall()]
