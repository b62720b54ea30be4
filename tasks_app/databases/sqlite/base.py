"""The SQLite backend: Django's own, with an adjustable lock timeout and one writing thread at a time."""

import logging
import sqlite3
import stat
import threading
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any

from django.db import OperationalError
from django.db.backends.sqlite3 import base as sqlite_base
from django.db.backends.sqlite3 import features as sqlite_features

from tasks_app.databases.backend import Backend
from tasks_app.databases.pooled_wrapper import PooledWrapper
from tasks_app.databases.sqlite.dialect import SQLiteDialect
from tasks_app.databases.sqlite.upkeep import SQLiteUpkeep
from tasks_app.databases.time_limits import SQLITE_LOCK_SECONDS, lock_seconds

# SQLite allows one writer and makes the others poll, so this lock serializes the threads of this process. It is
# reentrant, so that a nested transaction reaches Django's `atomic(durable=True)`, which rejects it, instead of
# deadlocking here.
_writer = threading.RLock()

logger = logging.getLogger(__name__)
# Closing any descriptor of a file releases the process's locks on it. So no thread may connect to a new file before the
# thread that creates it has closed it, and an existing file is never opened here.
_creating = threading.Lock()


class DatabaseFeatures(sqlite_features.DatabaseFeatures):
    connection: DatabaseWrapper

    @property
    def max_query_params(self) -> int | None:  # type: ignore[override]
        """Django 6 asks the driver's connection, which a pooled wrapper has only during a loan."""
        with self.connection.borrowed():
            return super().max_query_params


class DatabaseWrapper(PooledWrapper, sqlite_base.DatabaseWrapper, Backend):
    features_class = DatabaseFeatures
    dialect = SQLiteDialect()
    sends_batches = False
    session_attributes = ("_lock_wait", "transaction_mode")
    _lock_wait = SQLITE_LOCK_SECONDS

    def get_new_connection(self, conn_params: dict[str, Any]) -> Any:
        self._lock_wait = SQLITE_LOCK_SECONDS
        path = Path(conn_params["database"])
        path.parent.mkdir(parents=True, exist_ok=True)
        # The relay opens a project's database with this backend too, and must leave its file permissions alone.
        if not self.is_in_memory_db() and not self.settings_dict.get("BELONGS_TO_PROJECT"):
            try:
                make_private(path)
            except OSError as error:
                raise sqlite3.OperationalError(f"unable to open database file: {error}") from error
        return super().get_new_connection(conn_params)

    @property
    def upkeep(self) -> SQLiteUpkeep:
        return SQLiteUpkeep(self)

    @contextmanager
    def writing(self, seconds: float) -> Iterator[None]:
        ends_at = time.monotonic() + seconds
        if not _writer.acquire(timeout=max(1.0, seconds)):
            raise OperationalError("database is locked by another thread of this process")
        try:
            # Lease renewals wait for this writer anyway, so it may use their connection rather than wait for readers.
            with self.borrowed(may_use_renewal_connection=True):
                self._set_lock_timeout(ends_at - time.monotonic())
                yield
        finally:
            _writer.release()

    @property
    def channel(self) -> None:
        return None

    def transaction_end_sql(self) -> None:
        """The next writer waits for a transaction's end anyway."""
        return None

    def long_statements(self) -> AbstractContextManager[None]:
        return nullcontext()

    def _set_lock_timeout(self, seconds: float) -> None:
        timeout_seconds = lock_seconds(seconds, default=SQLITE_LOCK_SECONDS)
        if timeout_seconds != self._lock_wait:
            self.connection.execute(f"PRAGMA busy_timeout = {timeout_seconds * 1000}")
            self._lock_wait = timeout_seconds


def make_private(database: Path) -> None:
    """Creates the database's file for its owner alone, or restricts the existing files if everyone has access.

    SQLite gives new `-wal` and `-shm` files the mode of the database. A file that is open only to its group keeps its
    mode, so that an administrator can share it with a backup program.
    """
    database = database.resolve()
    with _creating, suppress(FileExistsError):
        database.touch(mode=0o600, exist_ok=False)
    for suffix in ("", "-wal", "-shm"):
        _restrict(database.with_name(database.name + suffix))


def _restrict(path: Path) -> None:
    try:
        with suppress(FileNotFoundError):  # SQLite deletes `-wal` and `-shm` when the last connection closes.
            mode = path.stat().st_mode
            if mode & stat.S_IRWXO:
                path.chmod(mode & stat.S_IRWXU)
    except OSError as error:  # Another user owns the file, or its file system has no modes.
        logger.warning("every user of this machine has access to %s: %s", path, error)
