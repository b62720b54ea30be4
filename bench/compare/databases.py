"""Empties and inspects the database of a project, together with the one that Orbit derives from it."""

import sqlite3
import statistics
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import MySQLdb
import psycopg

from bench.compare import servers
from bench.compare.usage import Usage, timed

ERRORS = (MySQLdb.Error, psycopg.Error, sqlite3.Error)
LOCK_SAMPLE_SECONDS = 0.05


class Database(ABC):
    orbit_schema: str

    def __init__(self, port: int, name: str) -> None:
        self.port, self.name = port, name

    @abstractmethod
    def query(self, *statements: str) -> list[Any]:
        """Return the rows of the last statement."""

    @abstractmethod
    def create(self) -> None: ...

    @abstractmethod
    def close(self) -> None: ...

    @abstractmethod
    def tables(self) -> list[str]:
        """Return names of the form `schema.table`."""

    @abstractmethod
    def truncate(self, tables: Sequence[str]) -> None: ...

    @abstractmethod
    def lock_waits_during(self, seconds: float) -> float | None:
        """Wait, and return the seconds that all connections spent waiting for locks, if the engine reports them."""

    def number(self, statement: str) -> int:
        return int(self.query(statement)[0][-1])


class ServerDatabase(Database):
    """A database whose server reports its size and its use."""

    @abstractmethod
    def remove_dead_rows(self) -> None: ...

    @abstractmethod
    def used_bytes(self) -> int:
        """Return the size of all tables, without the space that is reserved for their growth."""

    @abstractmethod
    def bytes_by_table(self) -> dict[str, int]:
        """The sizes include indexes and free space."""

    @abstractmethod
    def connections(self) -> int:
        """Count the connections of other processes."""

    @abstractmethod
    def usage_during(self, action: Callable[[], object]) -> Usage:
        """Run the action, and count the `statements` of other processes, including BEGIN, COMMIT and settings.

        PostgreSQL also counts `writing_commits`, for which MariaDB has no counter.
        """


class MariaDB(ServerDatabase):
    """The fleet workloads also use it for MySQL."""

    def __init__(self, port: int, name: str) -> None:
        super().__init__(port, name)
        self.orbit_schema = f"{name}_orbit"
        self._schemas = f"('{name}', '{self.orbit_schema}')"
        self._connection = servers.connect(port)

    def query(self, *statements: str) -> list[Any]:
        self._connection.select_db(self.name)
        cursor = self._connection.cursor()
        for statement in statements:
            cursor.execute(statement)
        return list(cursor.fetchall())

    def create(self) -> None:
        drops = [f"DROP DATABASE IF EXISTS {name}" for name in (self.name, self.orbit_schema)]
        servers.query(self.port, *drops, f"CREATE DATABASE {self.name} CHARACTER SET utf8mb4")

    def close(self) -> None:
        self._connection.close()

    def tables(self) -> list[str]:
        listing = (
            f"SELECT table_schema, table_name FROM information_schema.tables WHERE table_schema IN {self._schemas}"
        )
        return [".".join(row) for row in self.query(listing)]

    def truncate(self, tables: Sequence[str]) -> None:
        self.query("SET foreign_key_checks = 0", *(f"TRUNCATE {table}" for table in tables))

    def remove_dead_rows(self) -> None:
        self.query("SET GLOBAL innodb_max_purge_lag_wait = 0")

    def used_bytes(self) -> int:
        self._analyze()
        return self.number(
            "SELECT SUM(stat_value) * @@innodb_page_size FROM mysql.innodb_index_stats "
            f"WHERE database_name IN {self._schemas} AND stat_name = 'n_leaf_pages'"
        )

    def bytes_by_table(self) -> dict[str, int]:
        self._analyze()
        rows = self.query(
            "SELECT table_name, SUM(data_length + index_length) FROM information_schema.tables "
            f"WHERE table_schema IN {self._schemas} GROUP BY table_name"
        )
        return {table: int(size) for table, size in rows}

    def connections(self) -> int:
        return self.number(f"SELECT COUNT(*) FROM information_schema.processlist WHERE db IN {self._schemas}") - 1

    def usage_during(self, action: Callable[[], object]) -> Usage:
        questions_of_others = (
            "SELECT everyone.variable_value - own.variable_value FROM information_schema.global_status everyone "
            "JOIN information_schema.session_status own USING (variable_name) WHERE variable_name = 'QUESTIONS'"
        )
        before = self.number(questions_of_others)
        seconds = timed(action)
        return Usage(seconds, {"statements": self.number(questions_of_others) - before})

    def lock_waits_during(self, seconds: float) -> float:
        waited_ms = "SHOW GLOBAL STATUS LIKE 'Innodb_row_lock_time'"
        before = self.number(waited_ms)
        time.sleep(seconds)
        return (self.number(waited_ms) - before) / 1000

    def _analyze(self) -> None:
        self.query(f"ANALYZE TABLE {', '.join(self.tables())}")


class PostgreSQL(ServerDatabase):
    orbit_schema = "orbit"

    def __init__(self, port: int, name: str) -> None:
        super().__init__(port, name)
        self._connection = self._connect("postgres")

    def query(self, *statements: str) -> list[Any]:
        cursor = self._connection.cursor()
        for statement in statements:
            cursor.execute(statement)
        return cursor.fetchall() if cursor.description else []

    def create(self) -> None:
        self.query(f"DROP DATABASE IF EXISTS {self.name} WITH (FORCE)", f"CREATE DATABASE {self.name}")
        # The user has the name of Orbit's schema, which the default path would therefore include.
        self.query(f"ALTER ROLE orbit IN DATABASE {self.name} SET search_path = public")
        self._connection.close()
        self._connection = self._connect(self.name)

    def close(self) -> None:
        self._connection.close()

    def tables(self) -> list[str]:
        return [".".join(row) for row in self.query("SELECT schemaname, relname FROM pg_stat_user_tables")]

    def truncate(self, tables: Sequence[str]) -> None:
        self.query(f"TRUNCATE {', '.join(tables)} CASCADE")

    def update_statistics(self) -> None:
        """Analyze the tables that have filled, as autovacuum would within a minute."""
        filled = "SELECT schemaname, relname FROM pg_stat_user_tables WHERE pg_relation_size(relid) > 8192"
        self.query(*(f"ANALYZE {schema}.{table}" for schema, table in self.query(filled)))

    def remove_dead_rows(self) -> None:
        self.query(f"VACUUM FULL {', '.join(self.tables())}")

    def used_bytes(self) -> int:
        return sum(self.bytes_by_table().values())

    def bytes_by_table(self) -> dict[str, int]:
        rows = self.query("SELECT relname, SUM(pg_total_relation_size(relid)) FROM pg_stat_user_tables GROUP BY 1")
        return {table: int(size) for table, size in rows}

    def connections(self) -> int:
        others = "datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()"
        return self.number(f"SELECT COUNT(*) FROM pg_stat_activity WHERE {others}")

    def usage_during(self, action: Callable[[], object]) -> Usage:
        self.query("CREATE EXTENSION IF NOT EXISTS pg_walinspect")
        with self.tracking():
            position = self._log_position()
            seconds = timed(action)
            return Usage(seconds, {"statements": self.statements(), "writing_commits": self._commits_since(position)})

    def lock_waits_during(self, seconds: float) -> float:
        until, waiting = time.monotonic() + seconds, []
        while time.monotonic() < until:
            waiting.append(self.number("SELECT COUNT(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'"))
            time.sleep(LOCK_SAMPLE_SECONDS)
        return statistics.fmean(waiting) * seconds

    def delay_flushes(self, milliseconds: int) -> None:
        """This applies to the whole server. Commits that wait together still share a flush."""
        self.query(f"ALTER SYSTEM SET commit_delay = {milliseconds * 1000}", "SELECT pg_reload_conf()")

    @contextmanager
    def tracking(self) -> Iterator[None]:
        """Track the statements of other processes, which costs CPU time. The counts remain after the block."""
        self.query("SET pg_stat_statements.track = 'none'", "CREATE EXTENSION IF NOT EXISTS pg_stat_statements")
        self.query("ALTER SYSTEM SET pg_stat_statements.track = 'top'", "SELECT pg_reload_conf()")
        try:
            self.query("SELECT pg_stat_statements_reset()")
            yield
        finally:
            self.query("ALTER SYSTEM RESET pg_stat_statements.track", "SELECT pg_reload_conf()")

    def statements(self) -> int:
        return self.number("SELECT COALESCE(SUM(calls), 0) FROM pg_stat_statements")

    @property
    def own_pid(self) -> int:
        return self._connection.info.backend_pid

    def sessions(self) -> int:
        """Count the connections that have ever been opened to this database."""
        return self.number("SELECT sessions FROM pg_stat_database WHERE datname = current_database()")

    def _log_position(self) -> str:
        return str(self.query("SELECT pg_current_wal_flush_lsn()")[0][0])

    def _commits_since(self, position: str) -> int:
        """Only a transaction that wrote or locked something leaves a commit record in the log."""
        end = self._log_position()
        if end == position:
            return 0
        log = f"pg_get_wal_records_info('{position}', '{end}')"
        return self.number(f"SELECT COUNT(*) FROM {log} WHERE record_type = 'COMMIT'")

    def _connect(self, name: str) -> psycopg.Connection[tuple[Any, ...]]:
        return psycopg.connect(host="127.0.0.1", port=self.port, user="orbit", dbname=name, autocommit=True)


class SQLite(Database):
    """The files are in a folder that must be empty."""

    orbit_schema = "orbit"

    def __init__(self, folder: Path) -> None:
        super().__init__(0, str(folder / "project.sqlite3"))
        self._connection = sqlite3.connect(self.name, timeout=20, isolation_level=None)
        self._connection.execute("ATTACH ? AS orbit", [str(folder / "project_orbit.sqlite3")])

    def query(self, *statements: str) -> list[Any]:
        return [self._connection.execute(statement).fetchall() for statement in statements][-1]

    def create(self) -> None:
        self.query("PRAGMA journal_mode = WAL")

    def close(self) -> None:
        self._connection.close()

    def tables(self) -> list[str]:
        listing = "SELECT '{0}.' || name FROM {0}.sqlite_master WHERE type = 'table'"
        return [table for schema in ("main", "orbit") for (table,) in self.query(listing.format(schema))]

    def truncate(self, tables: Sequence[str]) -> None:
        self.query(*(f"DELETE FROM {table}" for table in tables))

    def lock_waits_during(self, seconds: float) -> None:
        time.sleep(seconds)
