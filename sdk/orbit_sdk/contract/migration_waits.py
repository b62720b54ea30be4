"""Tells the person who runs a migration what it is waiting for, and paces its retries."""

import re
import threading
import time
from collections.abc import Callable
from contextlib import closing
from typing import Any

from .mysql_schema_changes import change_table, changed_table, describe_blockers

POLL_SECONDS = 1.0  # shorter than a migration's lock timeout, so that a blocker is seen before the wait ends
REPEAT_SECONDS = 30.0
RETRY_PAUSE_SECONDS = 3  # lets the queries run that waited behind a schema change
_SCHEMA_CHANGE = re.compile(r"(ALTER|COMMENT|CREATE|DROP)\s")

# Behind a pooler, the migration's process ID is unknown. So this lists the blockers of each session that waits for a
# stronger lock than reads and writes take. A blocker's query is left out, because it can contain the project's data.
_POSTGRESQL_BLOCKERS = """
    SELECT DISTINCT other.pid, other.usename, other.application_name, date_trunc('second', other.xact_start)::text,
        CASE WHEN other.pid IN (SELECT pid FROM pg_stat_progress_vacuum) THEN wanted.relation::regclass::text END
    FROM pg_locks wanted
    JOIN pg_stat_activity own ON own.pid = wanted.pid AND own.datname = current_database()
    JOIN pg_stat_activity other ON other.pid = ANY (pg_blocking_pids(wanted.pid))
    WHERE NOT wanted.granted AND wanted.locktype IN ('relation', 'virtualxid')
    AND wanted.mode NOT IN ('AccessShareLock', 'RowShareLock', 'RowExclusiveLock')
"""


class WaitReporter:
    """A Django execute wrapper that reports what blocks a schema change.

    PostgreSQL shows a blocker only during the wait, so a thread watches. Elsewhere, `pause` reports after a failure.
    """

    def __init__(self, report: Callable[[str], object]) -> None:
        self._report = report
        self._quiet_until: dict[str, float] = {}
        self._unchanged_table: str | None = None

    def __call__(self, execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
        connection = context["connection"]

        def run() -> Any:
            return execute(sql, params, many, context)

        if not isinstance(sql, str):
            return run()
        if connection.vendor == "postgresql" and _SCHEMA_CHANGE.match(sql):
            return self._run_watched(connection, run)
        if connection.vendor == "mysql" and (table := changed_table(sql)):
            self._unchanged_table = table
            with connection.wrap_database_errors:
                # With the driver's own cursor, the statements of `change_table` do not pass through this wrapper again.
                result = change_table(context["cursor"].cursor, sql, run)
            self._unchanged_table = None
            return result
        return run()

    def pause(self, connection: Any) -> None:
        time.sleep(RETRY_PAUSE_SECONDS)
        if self._unchanged_table is not None:
            # A transaction that began during the pause cannot have blocked the change, so list only older ones.
            cause = describe_blockers(connection, self._unchanged_table, open_seconds=RETRY_PAUSE_SECONDS)
            self.say(f"Orbit's migration is waiting for {cause}")
            self._unchanged_table = None

    def _run_watched(self, connection: Any, run: Callable[[], Any]) -> Any:
        ended = threading.Event()
        watcher = threading.Thread(target=self._watch, args=(connection, ended), name="orbit-migration", daemon=True)
        watcher.start()
        try:
            return run()
        finally:
            ended.set()
            # If the pool is full, the watcher may be waiting for the migration's own connection.
            watcher.join(POLL_SECONDS)

    def _watch(self, connection: Any, ended: threading.Event) -> None:
        if ended.wait(POLL_SECONDS):
            return
        try:
            with closing(connection.copy()) as observer, observer.cursor() as cursor:
                while not ended.is_set():
                    cursor.execute(_POSTGRESQL_BLOCKERS)
                    for row in cursor.fetchall():
                        self.say(f"Orbit's migration is waiting for {_describe_blocker(*row)}")
                    ended.wait(POLL_SECONDS)
        # The migration does not depend on the watcher, and this package cannot import Django's error classes.
        except Exception as error:
            self.say(f"Orbit's migration is still running, and cannot check whether it is blocked: {error}")

    def say(self, line: str) -> None:
        if time.monotonic() >= self._quiet_until.get(line, 0.0):
            self._quiet_until[line] = time.monotonic() + REPEAT_SECONDS
            self._report(line)


def _describe_blocker(
    pid: int, user: str | None, application: str | None, started_at: str | None, vacuumed: str | None
) -> str:
    facts = {"user": user, "application": application, "open since": started_at}
    details = "".join(f", {name} {value}" for name, value in facts.items() if value)
    work = f"the VACUUM of {vacuumed} in" if vacuumed else "the transaction of"
    return f"{work} PostgreSQL process {pid}{details}"
