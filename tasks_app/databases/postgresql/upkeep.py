"""Checks and maintains a PostgreSQL database, and locks it for migrations.

The migration lock is an advisory lock in the open transaction of a separate connection. Unlike a session's lock, it is
safe behind PgBouncer. Waiters poll, because a waiting statement would hold a snapshot, which holds back vacuum and
concurrent index builds.

Every claim steps over the old row versions that vacuum cannot remove. A session, a prepared transaction or a
replication slot can each still need old row versions. Such a *holder* has a *horizon*, the oldest transaction ID that
it needs, and vacuum keeps all versions from that transaction on.

Only a privileged user sees when another user's transaction began, and standbys and slots have no start time. The audit
log then translates the horizon into a time, because each of its rows has both a time and a transaction ID (`xmin`).
"""

import time
from bisect import bisect_left
from collections.abc import Callable, Collection, Iterator
from contextlib import closing, contextmanager
from typing import Final

from django.core.management.base import CommandError
from django.db import ProgrammingError
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import CursorWrapper

from tasks_app.databases.assertions import first_row
from tasks_app.databases.backend import Size, Upkeep
from tasks_app.databases.migrating import lock_tries
from tasks_app.databases.postgresql import checks, session
from tasks_app.databases.postgresql.errors import NO_SUCH_TABLE, PERMISSION_DENIED, sqlstate
from tasks_app.databases.postgresql.session import SCHEMA
from tasks_app.ids import id_floor
from tasks_app.instants import US_PER_SECOND

# Selects the total bytes, and the outbox's part of them. The outbox is in one of the Django project's schemas, but
# reading its size needs no privilege.
_SIZE: Final = """
    SELECT SUM(pg_total_relation_size(oid))::bigint,
        (SUM(pg_total_relation_size(oid)) FILTER (WHERE relname ~ '^orbit_outbox_'))::bigint
    FROM pg_class WHERE relkind = 'r' AND (relnamespace = current_schema()::regnamespace OR relname ~ '^orbit_outbox_')
"""

KEY: Final = int.from_bytes(b"orbitmig")
POLL_SECONDS: Final = 0.2

DATED_SECONDS_MAX: Final = 7 * 86_400  # transaction ids wrap around, so much older ones cannot be compared

# Selects (name, horizon, start time or NULL) of each holder.
# - While a writing transaction is open, in any database, its ID is the horizon of every reader that begins later. Only
#   the writer is to blame, so a reader is left out if its horizon is a writer's ID.
# - A reader matters only in this database, or as a standby's session, which has no database.
# - Vacuums are left out, because they do not hold each other back.
_HOLDERS: Final = """
    WITH sessions AS (
        SELECT *, concat_ws(', ', 'pid ' || pid, NULLIF(application_name, ''), usename) AS name FROM pg_stat_activity
        WHERE usesysid IS NOT NULL AND pid <> pg_backend_pid() AND pid NOT IN (SELECT pid FROM pg_stat_progress_vacuum)
    ), writers (name, horizon, began) AS (
        SELECT name, backend_xid, xact_start FROM sessions WHERE backend_xid IS NOT NULL
        UNION ALL SELECT 'prepared transaction ' || gid, transaction, prepared FROM pg_prepared_xacts
    ), readers (name, horizon, began) AS (
        SELECT name, backend_xmin, xact_start FROM sessions WHERE datname IS NULL OR datname = current_database()
        UNION ALL SELECT 'replication slot ' || slot_name, xmin, NULL FROM pg_replication_slots
    )
    SELECT name, horizon::text, (EXTRACT(EPOCH FROM began) * 1000000)::bigint FROM (
        SELECT * FROM writers
        UNION ALL SELECT * FROM readers WHERE horizon IS NOT NULL AND horizon NOT IN (SELECT horizon FROM writers)
    ) holders
"""
# Takes a horizon and a range of audit IDs. Selects whether the last entry in the range was written by the horizon's
# transaction or a later one. `age` counts backwards from the current transaction.
_LAST_ENTRY_IS_NEWER: Final = (
    "SELECT age(xmin) <= age(%s::xid) FROM orbit_audit_entry WHERE audit_id >= %s AND audit_id < %s"
    " ORDER BY audit_id DESC LIMIT 1"
)


class PostgreSQLUpkeep(Upkeep):
    def faults(self, *, before_migration: bool) -> list[str]:
        return checks.faults(self.connection)

    def warnings(self) -> list[str]:
        return checks.warnings(self.connection)

    def summary(self) -> str:
        sql = f"SELECT current_setting('server_version'), {checks.IS_DURABLE}"
        version, durable = first_row(self.connection, sql)
        return f"PostgreSQL {version}, schema {SCHEMA}, READ COMMITTED, UTF8, {'durable' if durable else 'fsync off'}"

    def probe(self, run: Callable[[str], object]) -> None:
        """The UPDATE matches no row, but the server refuses it whenever it would refuse a new task."""
        try:
            run("UPDATE orbit_application SET running = running WHERE application_id = ''")
        except ProgrammingError as error:
            if sqlstate(error) != NO_SUCH_TABLE:
                raise

    @contextmanager
    def migration_lock(self, waiting: Callable[[], None]) -> Iterator[None]:
        with migration_lock(self.connection, waiting):
            # IF NOT EXISTS would need the privilege even if the schema exists.
            if first_row(self.connection, f"SELECT to_regnamespace('{SCHEMA}') IS NULL")[0]:
                with self.connection.cursor() as cursor:
                    cursor.execute(f"CREATE SCHEMA {SCHEMA}")
            try:
                yield
            except ProgrammingError as error:
                if sqlstate(error) != PERMISSION_DENIED:
                    raise
                self.connection.close()  # Django leaves a migration's transaction open if a deferred statement fails.
                with closing(self.connection.copy()) as other:
                    grants = checks.migration_grants(other)
                raise CommandError(
                    f"{str(error).splitlines()[0]}. Migrate as the owner of the tables, or have an administrator hand"
                    f" them over. Run: {grants}"
                ) from error

    def refresh_statistics(self, tables: Collection[str], rows_when_analyzed: dict[tuple[str, str], int]) -> None:
        session.analyze_doubled(self.connection)

    def old_snapshots(self, before_us: int) -> dict[str, int]:
        return snapshot_held_since(self.connection, before_us)

    def size(self) -> Size:
        return Size(*first_row(self.connection, _SIZE))


@contextmanager
def migration_lock(connection: BaseDatabaseWrapper, waiting: Callable[[], None]) -> Iterator[None]:
    with closing(connection.copy()) as holder:
        holder.set_autocommit(False)
        with holder.cursor() as cursor:
            for _ in lock_tries(waiting):
                cursor.execute("SELECT pg_try_advisory_xact_lock(%s)", [KEY])
                if cursor.fetchone()[0]:
                    break
                holder.rollback()  # Behind a pooler, the process that migrates may need this server connection.
                time.sleep(POLL_SECONDS)
            # The holder idles in its transaction while the other connection migrates.
            cursor.execute("SET LOCAL idle_in_transaction_session_timeout = 0")
        yield


def snapshot_held_since(connection: BaseDatabaseWrapper, before_us: int) -> dict[str, int]:
    since_by_holder: dict[str, int] = {}
    estimates: dict[str, int | None] = {}
    with connection.cursor() as cursor:
        cursor.execute(_HOLDERS)
        for name, horizon, began_us in cursor.fetchall():
            if began_us is None and horizon not in estimates:
                estimates[horizon] = _estimate_start(cursor, horizon, before_us)
            since_us = began_us or estimates[horizon]
            if since_us is not None and since_us <= before_us:
                since_by_holder[name] = min(since_us, since_by_holder.get(name, since_us))
    return since_by_holder


def _estimate_start(cursor: CursorWrapper, horizon: str, before_us: int) -> int | None:
    """Searches the audit log for the earliest second at which a transaction after `horizon` had written an entry."""
    seconds = range(before_us - DATED_SECONDS_MAX * US_PER_SECOND, before_us + 1, US_PER_SECOND)

    def existed_at(at_us: int) -> bool:
        cursor.execute(_LAST_ENTRY_IS_NEWER, [horizon, id_floor(seconds.start), id_floor(at_us)])
        row = cursor.fetchone()
        return row is not None and bool(row[0])

    if not existed_at(before_us):
        return None
    return seconds[bisect_left(seconds, True, hi=len(seconds) - 1, key=existed_at)]
