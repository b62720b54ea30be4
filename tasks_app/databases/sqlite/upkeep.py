"""Checks an SQLite database and locks it for migrations."""

import fcntl
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import Final, cast

from django.db.backends.sqlite3.base import DatabaseWrapper

from tasks_app.databases.backend import Size, Upkeep
from tasks_app.databases.dialect import Rows
from tasks_app.databases.migrating import lock_tries
from tasks_app.databases.upkeep import dotted, first_row, parse_version

SQLITE_VERSION_MIN = (3, 37)
SQLITE_SYNCHRONOUS_MIN = 2  # FULL: a commit is on disk before it is acknowledged
FILE_POLL_SECONDS: Final = 0.2


class SQLiteUpkeep(Upkeep):
    def faults(self, *, before_migration: bool) -> list[str]:
        faults: list[str] = []
        (version,) = first_row(self.connection, "SELECT sqlite_version()")
        if parse_version(version) < SQLITE_VERSION_MIN:
            faults.append(f"SQLite {dotted(SQLITE_VERSION_MIN)} or newer is required, found {version}")
        (journal,) = first_row(self.connection, "PRAGMA journal_mode")
        if journal != "wal":
            faults.append(f"journal_mode must be wal, but is {journal}")
        (synchronous,) = first_row(self.connection, "PRAGMA synchronous")
        if int(synchronous) < SQLITE_SYNCHRONOUS_MIN:
            faults.append(f"synchronous must be FULL (2), but is {synchronous}")
        return faults

    def summary(self) -> str:
        (version,) = first_row(self.connection, "SELECT sqlite_version()")
        return f"SQLite {version}, WAL, synchronous"

    def probe(self, run: Callable[[str], Rows]) -> None:
        """Checks that the file opens. It avoids `run`, whose transaction would wait for the write lock."""
        first_row(self.connection, "SELECT 1")

    @contextmanager
    def migration_lock(self, waiting: Callable[[], None]) -> Iterator[None]:
        """Locks a file next to the database, which only the processes of one machine use."""
        if cast("DatabaseWrapper", self.connection).is_in_memory_db():
            yield
            return
        with open(f"{self.connection.settings_dict['NAME']}.migrating", "w") as file:
            for _ in lock_tries(waiting):
                try:
                    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
                except BlockingIOError:
                    time.sleep(FILE_POLL_SECONDS)
            yield

    def refresh_statistics(self, tables: Collection[str], rows_when_analyzed: dict[tuple[str, str], int]) -> None:
        """Does nothing, because SQLite plans Orbit's queries without statistics."""

    def old_snapshots(self, before_us: int) -> dict[str, int]:
        """Reports none, because SQLite keeps no old rows in its tables."""
        return {}

    def size(self) -> Size:
        sql = "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size"
        return Size(first_row(self.connection, sql)[0])
