"""Adds succeeded tasks that are due for deletion, by copying those that have just run with all their rows.

The outbox entries of deleted tasks are added separately, because a relay deletes them as soon as it starts.
"""

import math
import time
from collections.abc import Iterator

from bench.compare.databases import Database, PostgreSQL

DAY_MS = 86_400_000
AGE_MS = 8 * DAY_MS
PREFIX_DIGITS = 7  # of an ID, which differ between the copies. The last one counts about 17 minutes.
ID_COLUMNS = {
    "orbit_task": ("task_id",),
    "orbit_attempt": ("attempt_id", "task_id"),
    "orbit_event": ("event_id", "task_id"),
    "orbit_audit_entry": ("audit_id", "object_id"),
    "orbit_idempotency_record": ("record_id", "task_id"),
}
ENTRIES = "orbit_outbox_outboxentry"
TASK_TIMES = ("created_at", "available_at", "updated_at", "finished_at")


def add(database: Database, tasks: int) -> int:
    """Add at least that many tasks, and return how many. No node may be running."""
    schema, bound = database.orbit_schema, id_bound()
    prefixes = list(_prefixes(database, tasks, AGE_MS))
    for table, id_columns in ID_COLUMNS.items():
        columns = _columns(database, table)
        of_tasks = "AND object_type = 'task'" if table == "orbit_audit_entry" else ""
        for prefix in prefixes:
            values = ", ".join(_copied(table, column, prefix) for column in columns)
            database.query(
                f"INSERT INTO {schema}.{table} ({', '.join(columns)}) SELECT {values} FROM {schema}.{table}"
                f" WHERE {id_columns[0]} > '{bound}' {of_tasks}"
            )
        _analyze(database, f"{schema}.{table}")
    # An earlier round has passed these IDs. Another checkout may lack the table.
    if (progress := f"{schema}.orbit_retention_progress") in database.tables():
        database.truncate([progress])
    return count(database)


def add_entries(database: Database, entries: int) -> None:
    """Add at least that many sent outbox entries and their keys, whose tasks Orbit has deleted."""
    records, bound = f"{database.orbit_schema}.orbit_idempotency_record", id_bound()
    key_column = "key" if isinstance(database, PostgreSQL) else "`key`"
    sent_at = "updated_at - INTERVAL '8' DAY"
    for prefix in _prefixes(database, entries, 2 * AGE_MS):  # Some keys of `add` may be left.
        key = f"CONCAT('django:orbit-outbox:{prefix}', SUBSTR(task_id, 18))"
        record_id, task_id = _with_prefix("record_id", prefix), _with_prefix("task_id", prefix)
        database.query(
            f"INSERT INTO {records} (record_id, namespace_id, operation, idempotency_key, digest, task_id, queue_id,"
            f" created_at) SELECT {record_id}, namespace_id, operation, {key}, digest, {task_id}, queue_id, created_at"
            f" FROM {records} WHERE record_id > '{bound}'",
            f"INSERT INTO {ENTRIES} ({key_column}, key_digest, request, state, attempts, next_attempt_at, task_id,"
            f" error_code, error_message, created_at, updated_at) SELECT {key}, {_with_prefix('key_digest', prefix)},"
            f" request, state, attempts, {sent_at}, {task_id}, '', '', {sent_at}, {sent_at}"
            f" FROM {ENTRIES} WHERE task_id > '{bound}'",
        )
    for table in (records, ENTRIES):
        _analyze(database, table)


def count_entries(database: Database) -> int:
    is_old = "state = 'SENT' AND next_attempt_at < CURRENT_TIMESTAMP - INTERVAL '2' DAY"
    return database.number(f"SELECT COUNT(*) FROM {ENTRIES} WHERE {is_old}")


def count(database: Database) -> int:
    return database.number(f"SELECT COUNT(*) FROM {database.orbit_schema}.orbit_task WHERE task_id < '{id_bound()}'")


def has_keys(database: Database) -> bool:
    records = f"{database.orbit_schema}.orbit_idempotency_record"
    return bool(database.query(f"SELECT 1 FROM {records} WHERE record_id < '{id_bound()}' LIMIT 1"))


def id_bound() -> str:
    """Above the IDs of the copies, and below all others."""
    return _id_start(DAY_MS)


def _prefixes(database: Database, rows: int, age_ms: int) -> Iterator[str]:
    """Yield the start of the IDs for each copy of the recent tasks that is needed to reach that many rows."""
    recent = database.number(f"SELECT COUNT(*) FROM {database.orbit_schema}.orbit_task WHERE task_id > '{id_bound()}'")
    newest = int(_id_start(age_ms)[:PREFIX_DIGITS], 16)
    for copy in range(math.ceil(rows / recent)):
        yield f"{newest - copy:0{PREFIX_DIGITS}x}"


def _with_prefix(column: str, prefix: str) -> str:
    return f"CONCAT('{prefix}', SUBSTR({column}, {PREFIX_DIGITS + 1}))"


def _analyze(database: Database, table: str) -> None:
    database.query(f"VACUUM ANALYZE {table}" if isinstance(database, PostgreSQL) else f"ANALYZE TABLE {table}")


def _id_start(age_ms: int) -> str:
    return f"{time.time_ns() // 1_000_000 - age_ms:012x}"


def _columns(database: Database, table: str) -> list[str]:
    of_table = f"table_schema = '{database.orbit_schema}' AND table_name = '{table}' AND is_generated = 'NEVER'"
    return [name for (name,) in database.query(f"SELECT column_name FROM information_schema.columns WHERE {of_table}")]


def _copied(table: str, column: str, prefix: str) -> str:
    if column in ID_COLUMNS[table]:
        return _with_prefix(column, prefix)
    if table == "orbit_task" and column in TASK_TIMES:
        return f"{column} - {AGE_MS * 1000}"
    if column == "idempotency_key":  # Retention deletes a generated key of this form without a relay.
        return f"CONCAT('orbit-direct:{prefix}', SUBSTR(record_id, 18))"
    return "NULL" if column == "position" else column
