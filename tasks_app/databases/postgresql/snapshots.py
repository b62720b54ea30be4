"""Finds what keeps vacuum from removing the old row versions that every claim has to step over.

A session, a prepared transaction or a replication slot can each still need old row versions. Such a *holder* has a
*horizon*, the oldest transaction ID that it needs, and vacuum keeps all versions from that transaction on.

Only a privileged user sees when another user's transaction began, and standbys and slots have no start time. The audit
log then translates the horizon into a time, because each of its rows has both a time and a transaction ID (`xmin`).
"""

from bisect import bisect_left
from typing import Final

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import CursorWrapper

from tasks_app.ids import id_floor
from tasks_app.instants import US_PER_SECOND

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


def held_since(connection: BaseDatabaseWrapper, before_us: int) -> dict[str, int]:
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
