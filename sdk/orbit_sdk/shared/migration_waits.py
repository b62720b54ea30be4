"""Says which transactions a schema change is waiting for."""

import re
import threading
import time
from collections.abc import Callable
from contextlib import closing
from typing import Any

POLL_SECONDS = 1.0  # shorter than the lock timeout of a migration
REPEAT_SECONDS = 30.0
_SCHEMA_CHANGE = re.compile(r"(ALTER|CREATE|DROP)\s")

# Behind a pooler, the process of the migration is unknown, so it is recognized by the kind of lock that it wants.
# The text of the other query is left out, because it can contain the project's data.
_POSTGRESQL = """
    SELECT DISTINCT other.pid, other.usename, other.application_name, date_trunc('second', other.xact_start)::text
    FROM pg_locks wanted
    JOIN pg_stat_activity own ON own.pid = wanted.pid AND own.datname = current_database()
    JOIN pg_stat_activity other ON other.pid = ANY (pg_blocking_pids(wanted.pid))
    WHERE NOT wanted.granted AND wanted.locktype IN ('relation', 'virtualxid')
    AND wanted.mode NOT IN ('AccessShareLock', 'RowShareLock', 'RowExclusiveLock')
"""
_MYSQL = """
    SELECT id FROM information_schema.processlist
    WHERE db = DATABASE() AND state = 'Waiting for table metadata lock' AND info REGEXP '^(ALTER|CREATE|DROP) '
"""


class WaitReporter:
    """A Django execute wrapper that watches the schema changes whose SQL contains `containing`."""

    def __init__(self, report: Callable[[str], object], *, containing: str = "") -> None:
        self._report = report
        self._containing = containing
        self._quiet_until: dict[str, float] = {}

    def __call__(self, execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
        connection = context["connection"]
        is_watched = isinstance(sql, str) and _SCHEMA_CHANGE.match(sql) and self._containing in sql
        if not is_watched or connection.vendor not in ("postgresql", "mysql"):
            return execute(sql, params, many, context)
        ended = threading.Event()
        watcher = threading.Thread(target=self._watch, args=(connection, ended), name="orbit-migration", daemon=True)
        watcher.start()
        try:
            return execute(sql, params, many, context)
        finally:
            ended.set()
            watcher.join(POLL_SECONDS)  # In a full pool, it may be waiting for the migration's own connection.

    def _watch(self, connection: Any, ended: threading.Event) -> None:
        if ended.wait(POLL_SECONDS):
            return
        try:
            with closing(connection.copy()) as observer, observer.cursor() as cursor:
                while not ended.is_set():
                    for cause in _causes(cursor, connection.vendor):
                        self._say(f"Orbit's migration is waiting for {cause}")
                    ended.wait(POLL_SECONDS)
        except Exception as error:  # The migration does not depend on this, and Django's errors cannot be imported.
            self._say(f"Orbit's migration is still running, and cannot check whether it is blocked: {error}")

    def _say(self, line: str) -> None:
        if time.monotonic() >= self._quiet_until.get(line, 0.0):
            self._quiet_until[line] = time.monotonic() + REPEAT_SECONDS
            self._report(line)


def _causes(cursor: Any, vendor: str) -> list[str]:
    if vendor == "mysql":  # It shows the holders of locks only to privileged users.
        cursor.execute(_MYSQL)
        cause = "a transaction that has used its table; information_schema.innodb_trx lists the open transactions"
        return [cause] if cursor.fetchall() else []
    cursor.execute(_POSTGRESQL)
    return [_transaction(*row) for row in cursor.fetchall()]


def _transaction(pid: int, user: str | None, application: str | None, started_at: str | None) -> str:
    facts = {"user": user, "application": application, "open since": started_at}
    known = "".join(f", {name} {value}" for name, value in facts.items() if value)
    return f"the transaction of PostgreSQL process {pid}{known}"
