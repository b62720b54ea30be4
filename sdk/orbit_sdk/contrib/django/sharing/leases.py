"""Chooses the process that does a job which all instances share (docs/internals/decisions/sdk.md).

Each job has a `JobLease` row. The process named there is the *holder*, and the others are *standbys*. A standby takes
the lease once it has not been renewed for one *term*. To spare the database needless writes, a holder renews only while
it knows of a standby, so standbys announce that they *want* the job. On SQLite, renewals and announcements touch a file
instead of the row (see `heartbeat_files.py`).

A lease only avoids duplicate work, and every job is safe to run in several processes at once. If nobody holds the
lease, or the row cannot be read, the process runs the job without it.

The job's own thread renews the lease, with single statements outside transactions. A frozen job therefore loses the
lease, and holds no lock.
"""

import hashlib
import logging
import math
import os
import secrets
import socket
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import datetime, timedelta
from typing import NamedTuple

from django.db import Error as DatabaseError
from django.db import IntegrityError, ProgrammingError, connections, router
from django.db.models.functions import Now

from orbit_sdk.contrib.django.models import JobLease, OutboxEntry
from orbit_sdk.contrib.django.sharing.heartbeat_files import HeartbeatFile
from orbit_sdk.contrib.django.sharing.pooling import release_pooled_connections
from orbit_sdk.credentials import Credentials
from orbit_sdk.worker.databases.guard import own_statements

_log = logging.getLogger("orbit_sdk.tasks")
TERM_SECONDS = 4.0
# The next three are durations, as multiples of the term.
RENEW_TERMS = 0.4  # between two renewals
ANNOUNCE_TERMS = 5  # between two announcements of a standby
WANTED_TERMS = 7  # for how long an announcement counts
CLOCK_SKEW_SECONDS = 1.0  # A renewal that is further in the future came from another clock, as after a restore.
NO_TABLE_SECONDS = 30.0  # between attempts while the table is missing, because the database logs each failure
# How long to wait before recreating a row that has vanished. A database dump may be loading, and a new row would
# collide with the row in the dump.
RECREATE_SECONDS = 600.0
FORGET_AFTER = timedelta(days=30)
_NOBODY = ""
_NOW = {  # the same clocks as `Now()`
    "postgresql": "STATEMENT_TIMESTAMP()",
    "mysql": "CURRENT_TIMESTAMP(6)",
    "sqlite": "STRFTIME('%%Y-%%m-%%d %%H:%%M:%%f', 'NOW')",
}


class _Row(NamedTuple):
    """The lease as it was last read or written.

    The defaults describe a free lease. `_Row()` is also used when the holder is unknown, so that the job runs.
    """

    holder: str = _NOBODY
    age: float = math.inf  # seconds since the last renewal
    wanted_age: float = math.inf  # seconds since a standby last announced itself


class SharedJobLease:
    """Takes, renews and gives up a job's lease. No method raises a database error.

    The job's thread calls `refresh()` regularly, skips the job while `is_standby`, and calls `close()` at the end.
    `job` is a function because the job's name can depend on tasks that are registered later.
    """

    def __init__(
        self,
        job: Callable[[], str],
        *,
        term_seconds: float = TERM_SECONDS,
        is_draining: Callable[[], bool] = lambda: False,
    ) -> None:
        self._name_job = job
        self._job = ""
        self._term = term_seconds
        self._is_draining = is_draining
        self._rows = JobLease.objects.using(router.db_for_write(OutboxEntry))
        self._machine = f"{socket.gethostname()}:"
        self._name = f"{self._machine}{os.getpid()}:{secrets.token_hex(4)}"
        self._row = _Row()
        self._due_at = -math.inf  # the next regular refresh, which `at_once` can bring forward
        self._retry_at = -math.inf  # the end of the pause after a database error, which even `at_once` respects
        self._create_at = -math.inf  # the earliest time to create a missing row
        self._failed_at = -math.inf  # of the job's last error of any kind
        if connections.settings[self._rows.db]["ENGINE"] == "django.db.backends.dummy":
            self._retry_at = math.inf  # The project has no database, so the job always runs without a lease.
        self._has_failed = False  # True from an error that was not the database's until the job succeeds.
        self._has_warned = False

    @property
    def is_held(self) -> bool:
        return self._row.holder == self._name

    @property
    def is_standby(self) -> bool:
        return self._row.holder not in (_NOBODY, self._name) and self._row.age < self._term

    @property
    def is_shared(self) -> bool:
        """Whether this process knows of another one that holds or wants the job."""
        return self.is_standby or self._row.wanted_age < WANTED_TERMS * self._term

    @property
    def is_on_this_machine(self) -> bool:
        return self._row.holder.startswith(self._machine)

    @property
    def seconds_until_due(self) -> float:
        return max(0.0, self._due_at - time.monotonic())

    def refresh(self, *, at_once: bool = False) -> None:
        now = time.monotonic()
        is_due = at_once or now >= self._due_at
        if now < self._retry_at or not is_due:
            return
        try:
            self._read()
            if not self._write():
                self._read()
        except DatabaseError as error:
            self._do_without(error)
            return
        self._has_warned = False
        if self.is_standby:
            self._due_at = now + self._term - self._row.age
        else:
            # A holder with standbys must refresh in time for its next renewal, so the row's age is subtracted. Any
            # other process renews nothing, and waits a whole interval.
            age = self._row.age if self.is_held and self.is_shared else 0.0
            self._due_at = now + RENEW_TERMS * self._term - age

    def record_failure(self, error: Exception | None = None) -> None:
        """Note that the job has failed in this process, so that another one can take it over.

        After any error, this thread does not take the lease for TERM_SECONDS, even if this lease has a longer term.

        Unless the error came from the database, the thread also gives the lease up now, and does not take it again
        until the job has succeeded here. That can happen because the job still runs here while nobody holds the lease.
        """
        self._failed_at = time.monotonic()
        if isinstance(error, DatabaseError):  # Giving the lease up would probably fail too, after a long wait.
            self._row, self._due_at = _Row(), -math.inf
        else:
            self._has_failed = True
            self.close()

    def record_success(self) -> None:
        self._has_failed = False

    def close(self) -> None:
        if not self.is_held:
            return
        try:
            with own_statements():
                self._pass_to(_NOBODY)
        except DatabaseError as error:
            self._do_without(error)
        release_pooled_connections()

    def _read(self) -> None:
        job = self._name_job()
        if job != self._job:
            self._job, self._create_at = job, -math.inf
        row = self._select()
        if row is None and time.monotonic() >= self._create_at:
            self._delete_unused_rows()
            with suppress(IntegrityError):  # Another process was first. `get_or_create` would open a transaction.
                self._rows.create(job=job, renewed_at=Now())
            row = self._select()
        if row is None:
            self._row = _Row()
            return
        self._create_at = time.monotonic() + RECREATE_SECONDS
        self._row = row

    def _delete_unused_rows(self) -> None:
        """Delete the rows that nobody has renewed for FORGET_AFTER, such as those of job names from earlier deploys.

        This can include the row of a holder that is alone, because it never renews. That holder then runs its job
        without a lease, and recreates the row after RECREATE_SECONDS.
        """
        unused_jobs = list(self._rows.filter(renewed_at__lt=Now() - FORGET_AFTER).values_list("job", flat=True))
        if unused_jobs:
            self._rows.filter(job__in=unused_jobs).delete()

    def _select(self) -> _Row | None:
        """Use plain SQL, because standbys keep reading, and the ORM takes longer to build the query than to run it."""
        connection = connections[self._rows.db]
        clock = _NOW.get(connection.vendor, "CURRENT_TIMESTAMP")
        statement = f"SELECT holder, renewed_at, wanted_at, {clock} FROM {JobLease._meta.db_table} WHERE job = %s"
        with connection.cursor() as cursor:
            cursor.execute(statement, [self._job])
            rows = cursor.fetchall()
            if not rows:
                return None
        holder, renewed_at, wanted_at, now = rows[0]
        if isinstance(now, str):
            now = datetime.fromisoformat(now)
        age = min(_age(renewed_at, now), self._heartbeat_file("renewed").age())
        wanted_age = min(_age(wanted_at, now), self._heartbeat_file("wanted").age())
        return _Row(holder or _NOBODY, age, wanted_age)

    def _write(self) -> bool:
        """Give up, renew or take the lease, or announce a standby. Return False if another process changed it first."""
        row = self._row
        has_failed_recently = time.monotonic() - self._failed_at < TERM_SECONDS
        may_hold = not (self._has_failed or has_failed_recently or self._is_draining())
        if self.is_held:
            if not may_hold:
                return self._pass_to(_NOBODY)
            is_due = row.age >= RENEW_TERMS * self._term
            if is_due and self.is_shared:
                return self._renew()
        elif may_hold and not self.is_standby:
            return self._pass_to(self._name)
        if self.is_standby and row.wanted_age >= ANNOUNCE_TERMS * self._term:
            self._announce_standby()
        return True

    def _renew(self) -> bool:
        if not self._heartbeat_file("renewed").touch():  # Without a file, the renewal goes into the row.
            return self._pass_to(self._name)
        self._row = self._row._replace(age=0.0)
        return True

    def _announce_standby(self) -> None:
        if not self._heartbeat_file("wanted").touch():
            self._rows.filter(job=self._job).update(wanted_at=Now())

    def _heartbeat_file(self, event: str) -> HeartbeatFile:
        return HeartbeatFile(self._rows.db, f"lease {self._job} {event}")

    def _pass_to(self, holder: str) -> bool:
        """Write `holder` into the row, which renews it. Return False if the holder has changed since the last read."""
        row = self._row
        unchanged = self._rows.filter(job=self._job, holder=row.holder)
        # A holder that is alone does not renew, so the process that loses the lease here may well be alive. It is
        # announced as a standby. Otherwise the new holder would not renew either, and would soon lose the lease again.
        displaces = row.holder not in (_NOBODY, self._name)
        announcement = {"wanted_at": Now()} if displaces else {}
        has_won = bool(unchanged.update(holder=holder, renewed_at=Now(), **announcement))
        if has_won:
            self._row = _Row(holder, age=0.0, wanted_age=0.0 if displaces else row.wanted_age)
        else:
            self._row = _Row()
        return has_won

    def _do_without(self, error: Exception) -> None:
        """Let the job run without a lease after a database error, and pause before the next refresh."""
        if not self._has_warned:
            _log.warning(
                "Other instances may repeat the job %s, because its lease is unavailable: %s", self._job, error
            )
        self._row, self._has_warned = _Row(), True
        pause = NO_TABLE_SECONDS if isinstance(error, ProgrammingError) else RENEW_TERMS * self._term
        self._retry_at = time.monotonic() + pause


def job_name(kind: str, credentials: Credentials, abilities: Iterable[str]) -> str:
    """Return the name of a job's lease, which has a digest of the credential and of `abilities`, such as task names.

    Processes compete for one lease only if either could do the other's work. With another credential, a process may
    see other tasks. With other abilities, as in the middle of a deploy, it may be unable to handle some of them.
    """
    parts = [credentials.credential_id or credentials.token, *sorted(abilities)]
    digest = hashlib.sha256("\n".join(parts).encode()).hexdigest()
    return f"{kind}:{digest[:12]}"


def _age(moment: datetime | None, now: datetime) -> float:
    seconds = math.inf if moment is None else (now - moment).total_seconds()
    return math.inf if seconds < -CLOCK_SKEW_SECONDS else seconds
