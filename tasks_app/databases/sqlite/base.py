"""The SQLite back end: Django's own with an adjustable lock time-out."""

from pathlib import Path
from typing import Any

from django.db.backends.sqlite3 import base as sqlite_base

from tasks_app.databases.time_limits import SQLITE_LOCK_SECONDS, lock_seconds


class DatabaseWrapper(sqlite_base.DatabaseWrapper):
    _lock_wait = SQLITE_LOCK_SECONDS  # the value currently set on the connection

    def get_new_connection(self, conn_params: dict[str, Any]) -> Any:
        self._lock_wait = SQLITE_LOCK_SECONDS
        Path(conn_params["database"]).parent.mkdir(parents=True, exist_ok=True)
        return super().get_new_connection(conn_params)

    def wait_for_locks(self, seconds: float) -> None:
        """Limits the next transaction's wait for the write lock to `seconds`, or to the default if that is shorter."""
        wanted = lock_seconds(seconds, default=SQLITE_LOCK_SECONDS)
        if wanted != self._lock_wait:
            self.ensure_connection()
            self.connection.execute(f"PRAGMA busy_timeout = {wanted * 1000}")
            self._lock_wait = wanted
