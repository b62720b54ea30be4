"""Locks and writes completion records in plain SQL, because the ORM takes longer than a typical task's queries."""

import json
from collections.abc import Sequence
from datetime import datetime

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import CursorWrapper

from orbit_sdk.contrib.django.models import CompletionRecord

LOCK_WAIT_SECONDS = 5
_STORED = "origin_time, result, attempt_id, children, fences"

_Values = Sequence[str | int | datetime | None]


def lock_record(connection: BaseDatabaseWrapper, new: CompletionRecord) -> CompletionRecord:
    """Insert `new`, or else update `used_at` in the record with its key. Return the record, which stays locked.

    The connection's own lock timeout is restored afterwards, so that the task's statements are not affected.
    """
    table, key = _quoted_names(connection)
    used_at = connection.ops.adapt_datetimefield_value(new.used_at)
    on_conflict = "ON DUPLICATE KEY UPDATE" if connection.vendor == "mysql" else f"ON CONFLICT ({key}) DO UPDATE SET"
    upsert = (
        f"INSERT INTO {table} ({key}, origin_time, queue_id, handler, used_at, fences)"
        f" VALUES (%s, %s, %s, %s, %s, '{{}}') {on_conflict} used_at = %s"
    )
    values: _Values = [new.key, new.origin_time, new.queue_id, new.handler, used_at, used_at]
    select = f"SELECT {_STORED} FROM {table} WHERE {key} = %s"
    with connection.cursor() as cursor:
        if connection.vendor == "postgresql":
            set_limit = "set_config('lock_timeout', %s, true)"  # `true` limits the setting to this transaction.
            cursor.execute(f"SELECT current_setting('lock_timeout'), {set_limit}", [f"{LOCK_WAIT_SECONDS}s"])
            previous_limit = cursor.fetchone()[0]
            # RETURNING restores the limit once the row is locked. After an error, the rollback does.
            cursor.execute(f"{upsert} RETURNING {_STORED}, {set_limit}", [*values, previous_limit])
        elif connection.vendor == "mysql":
            _execute_with_innodb_limit(cursor, upsert, values)
            cursor.execute(f"{select} FOR UPDATE", [new.key])
        else:
            cursor.execute(upsert, values)
            cursor.execute(select, [new.key])
        origin_time, result, attempt_id, children, fences, *_ = cursor.fetchone()
    return CompletionRecord(
        key=new.key,
        used_at=new.used_at,
        origin_time=origin_time,
        result=result,
        attempt_id=attempt_id,
        children=children,
        fences=json.loads(fences),
    )


def store_result(connection: BaseDatabaseWrapper, record: CompletionRecord, result: str, attempt_id: str) -> bool:
    """Complete the record, with its `children`. Return False if the transaction that locked it was rolled back."""
    table, key = _quoted_names(connection)
    used_at = connection.ops.adapt_datetimefield_value(record.used_at)
    with connection.cursor() as cursor:
        # After a deadlock, MySQL continues in a new transaction. That undoes the lock's `used_at`, so no row matches.
        cursor.execute(
            f"UPDATE {table} SET result = %s, attempt_id = %s, children = %s"
            f" WHERE {key} = %s AND used_at = %s AND result IS NULL",
            [result, attempt_id, record.children, record.key, used_at],
        )
        return bool(cursor.rowcount)


def _execute_with_innodb_limit(cursor: CursorWrapper, statement: str, values: _Values) -> None:
    if cursor.db.mysql_is_mariadb:
        cursor.execute(f"SET STATEMENT innodb_lock_wait_timeout = {LOCK_WAIT_SECONDS:d} FOR {statement}", values)
        return
    setting = "@@SESSION.innodb_lock_wait_timeout"
    cursor.execute(f"SET @orbit_lock_wait = {setting}, {setting} = %s", [LOCK_WAIT_SECONDS])
    try:
        cursor.execute(statement, values)
    finally:
        cursor.execute(f"SET {setting} = @orbit_lock_wait")  # The setting outlives the transaction.


def _quoted_names(connection: BaseDatabaseWrapper) -> tuple[str, str]:
    """Return the quoted names of the table and of its column `key`, which is a reserved word."""
    return connection.ops.quote_name(CompletionRecord._meta.db_table), connection.ops.quote_name("key")
