"""Ends a command whose settings no longer lead to a usable database, so that it is restarted with fresh ones."""

import threading
import time
from contextlib import closing
from typing import NamedTuple

from django.db import Error as DatabaseError
from django.db import connections, router

from orbit_sdk.contract.driver_errors import REFUSED_LOGIN_SECONDS_MAX, refuses_login
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.worker.databases import drivers
from orbit_sdk.worker.databases.guard import guard_of, last_failure, own_statements
from orbit_sdk.worker.running.background import JobFailed

PAUSE_SECONDS = 2.0
ROUTINE_SECONDS = 60.0
OUTAGE_SECONDS_MAX = 300.0  # longer than a failover, which a restart would not shorten


class _Problem(NamedTuple):
    reason: str
    seconds_max: float


class DatabaseWatch:
    """A job that tries a new connection to the outbox's database after any thread had trouble with it.

    With `is_routine`, it also tries one periodically, because a supervisor does not learn of its workers' failures.
    """

    def __init__(self, using: str | None = None, *, is_routine: bool = False) -> None:
        self._alias = using or router.db_for_write(OutboxEntry)
        self._is_routine = is_routine
        self._worked_at = time.monotonic()

    def run(self, stopping: threading.Event) -> None:
        while not stopping.wait(PAUSE_SECONDS):
            is_due = self._is_routine and time.monotonic() - self._worked_at >= ROUTINE_SECONDS
            if is_due or last_failure(self._alias) >= self._worked_at:
                self._await_recovery(stopping)
                self._worked_at = time.monotonic()

    def _await_recovery(self, stopping: threading.Event) -> None:
        # A refused login and an outage each have their own start time. Otherwise one refused login late in an outage
        # would at once exceed its shorter limit.
        began_at_by_limit: dict[float, float] = {}
        while True:
            problem = self._find_problem()
            if problem is None:
                return
            seconds = time.monotonic() - began_at_by_limit.setdefault(problem.seconds_max, time.monotonic())
            if seconds >= problem.seconds_max:
                raise JobFailed(f"the database {self._alias!r} has been unusable for {seconds:.0f} s: {problem.reason}")
            if stopping.wait(PAUSE_SECONDS):
                return

    def _find_problem(self) -> _Problem | None:
        """Return None if a new connection works, or if a restart would not help."""
        connection = connections[self._alias]  # Only this thread uses the object.
        # Backends without time limits, such as SQLite, are not watched.
        if guard_of(connection) is None:
            return None
        # Connect without the pool, which hides the reason of a failure, and may just be exhausted.
        options = {name: value for name, value in connection.settings_dict["OPTIONS"].items() if name != "pool"}
        connection.settings_dict = {**connection.settings_dict, "OPTIONS": options}
        try:
            with own_statements(), closing(connection):
                connection.ensure_connection()
                with connection.wrap_database_errors:
                    is_read_only = drivers.is_read_only(connection.connection, connection.vendor)
        except DatabaseError as error:
            # A restart would only give up the connections that the service has.
            if drivers.has_no_free_connection(error):
                return None
            seconds_max = REFUSED_LOGIN_SECONDS_MAX if refuses_login(error) else OUTAGE_SECONDS_MAX
            return _Problem(str(error).strip(), seconds_max)
        return _Problem("it is read-only", OUTAGE_SECONDS_MAX) if is_read_only else None
