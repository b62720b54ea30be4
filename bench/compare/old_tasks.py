"""Adds succeeded tasks that are due for deletion, by copying those that have just run with all their rows."""

import math
import time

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
TASK_TIMES = ("created_at", "available_at", "updated_at", "finished_at")


def add(database: Database, tasks: int) -> int:
    """Add at least that many tasks, and return how many. No node may be running."""
    schema, bound = database.orbit_schema, id_bound()
    originals = database.number(f"SELECT COUNT(*) FROM {schema}.orbit_task")
    newest_prefix = int(_id_start(AGE_MS)[:PREFIX_DIGITS], 16)
    for table, id_columns in ID_COLUMNS.items():
        columns = _columns(database, table)
        for copy in range(math.ceil(tasks / originals)):
            prefix = f"{newest_prefix - copy:0{PREFIX_DIGITS}x}"
            values = ", ".join(_copied(table, column, prefix) for column in columns)
            database.query(
                f"INSERT INTO {schema}.{table} ({', '.join(columns)}) SELECT {values} FROM {schema}.{table}"
                f" WHERE {id_columns[0]} > '{bound}' AND {id_columns[-1]} IN (SELECT task_id FROM {schema}.orbit_task)"
            )
        database.query(f"{'VACUUM ANALYZE' if isinstance(database, PostgreSQL) else 'ANALYZE TABLE'} {schema}.{table}")
    # An earlier round has passed these IDs. Another checkout may lack the table.
    if (progress := f"{schema}.orbit_retention_progress") in database.tables():
        database.truncate([progress])
    return count(database)


def count(database: Database) -> int:
    return database.number(f"SELECT COUNT(*) FROM {database.orbit_schema}.orbit_task WHERE task_id < '{id_bound()}'")


def has_keys(database: Database) -> bool:
    records = f"{database.orbit_schema}.orbit_idempotency_record"
    return bool(database.query(f"SELECT 1 FROM {records} WHERE record_id < '{id_bound()}' LIMIT 1"))


def id_bound() -> str:
    """Above the IDs of the copies, and below all others."""
    return _id_start(DAY_MS)


def _id_start(age_ms: int) -> str:
    return f"{time.time_ns() // 1_000_000 - age_ms:012x}"


def _columns(database: Database, table: str) -> list[str]:
    of_table = f"table_schema = '{database.orbit_schema}' AND table_name = '{table}' AND is_generated = 'NEVER'"
    return [name for (name,) in database.query(f"SELECT column_name FROM information_schema.columns WHERE {of_table}")]


def _copied(table: str, column: str, prefix: str) -> str:
    if column in ID_COLUMNS[table]:
        return f"CONCAT('{prefix}', SUBSTR({column}, {PREFIX_DIGITS + 1}))"
    if table == "orbit_task" and column in TASK_TIMES:
        return f"{column} - {AGE_MS * 1000}"
    if column == "idempotency_key":  # Retention deletes a generated key of this form without a relay.
        return f"CONCAT('orbit-direct:{prefix}', SUBSTR(record_id, 18))"
    return "NULL" if column == "position" else column
