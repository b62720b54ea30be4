"""Tells the user how far a starting server has come with its migrations."""

import time
from collections.abc import Callable

INTERVAL_SECONDS = 2.0


class MigrationProgress:
    def __init__(self, report: Callable[[str], None]) -> None:
        self._report = report
        self._unreported = ""
        self._quiet_until = 0.0

    def follow(self, line: str) -> None:
        """Take one line from the server, and report the current migration if that is due.

        Pass the server's heartbeat lines too, because they trigger a report that was held back.
        """
        match line.split():
            case ["migrating", number, total, name]:
                self._unreported = f"migrating Orbit's database: {number} of {total} ({name})"
            case ["migrated", total]:
                self._unreported = ""
                self._report(f"migrated Orbit's database: {total} of {total}")
        if self._unreported and time.monotonic() >= self._quiet_until:
            self._report(self._unreported)
            self._unreported = ""
            self._quiet_until = time.monotonic() + INTERVAL_SECONDS
