"""Records heartbeats in files beside a project's SQLite database, so that an idle instance does not write to it.

On SQLite, a transaction that reads and then writes fails with "database is locked" if another process writes meanwhile.
All users of the database share its disk, so a file's modification time can take the place of a row's timestamp.
"""

import hashlib
import logging
import math
import time
from datetime import timedelta
from pathlib import Path

from django.db import connections

_log = logging.getLogger("orbit_sdk.tasks")
# A row whose heartbeat is in a file gets a timestamp this far ahead, so that queries by its age still find it.
ROW_LIFETIME = timedelta(days=1)


class HeartbeatFile:
    """The file for one row's heartbeats. If the database `using` is not an SQLite file, there is none."""

    def __init__(self, using: str, name: str) -> None:
        self._path: Path | None = None
        connection = connections[using]
        if connection.vendor == "sqlite":
            database = Path(connection.settings_dict["NAME"])
            if database.is_file():
                folder = database.with_name(f"{database.name}-orbit")
                self._path = folder / hashlib.sha256(name.encode()).hexdigest()[:32]

    def touch(self) -> bool:
        """Record a heartbeat. Return False if the caller must record it in the row instead."""
        if self._path is None:
            return False
        try:
            self._path.parent.mkdir(exist_ok=True)
            self._path.touch()
        except OSError as error:
            _log.debug("A heartbeat goes to the database, because its file cannot be written: %s", error)
            return False
        return True

    def age(self) -> float:
        if self._path is None:
            return math.inf
        try:
            # A time in the future, after a change of the clock, must not count as fresh for long.
            return abs(time.time() - self._path.stat().st_mtime)
        except FileNotFoundError, PermissionError:
            return math.inf

    def has_stopped(self, seconds: float) -> bool:
        """Whether the file exists, but has had no heartbeat for `seconds`."""
        return seconds < self.age() < math.inf

    def remove(self) -> None:
        if self._path is None:
            return
        try:
            self._path.unlink(missing_ok=True)
        except OSError as error:
            _log.debug("A heartbeat file cannot be removed: %s", error)
