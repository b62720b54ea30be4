"""Commits the writes of an atomic task or step together with its completion record.

After an interrupted attempt, a *lookup* (`settle`) reads the record to learn whether the work has committed. Every
transaction first locks the record, so the attempts and lookups of one piece of work run one at a time. A stalled
attempt could commit after a lookup has found no result, so the lookup leaves a fence. Fences are in the record itself,
because under REPEATABLE READ only a locked row is certain to be current.

The child tasks that the work *publishes* are stored in the record, and submitted after the commit (`children.py`). A
write *escapes* if it would commit outside the work's transaction, and is refused (`escapes.py`).
"""

import hashlib
import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from datetime import datetime

from asgiref.sync import sync_to_async
from django.db import Error as DatabaseError
from django.db import InterfaceError, OperationalError, ProgrammingError, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import CursorWrapper
from django.utils import timezone

from orbit_sdk.contrib.django.models import CompletionRecord
from orbit_sdk.contrib.django.worker.atomic.callbacks import Callbacks
from orbit_sdk.contrib.django.worker.atomic.children import decode_children, deferring_children, encode_children
from orbit_sdk.contrib.django.worker.atomic.databases import database_of, has_records, is_temporary, missing_table
from orbit_sdk.contrib.django.worker.atomic.escapes import refusing_escapes
from orbit_sdk.errors import ConfigError
from orbit_sdk.worker.databases.django_connections import borrowed_blocks
from orbit_sdk.worker.databases.drivers import refuses_writes
from orbit_sdk.worker.databases.guard import own_statements
from orbit_sdk.worker.databases.outages import is_caused_by_outage
from orbit_sdk.worker.handling.atomic import AtomicWork, CommitUnknown, RecordUnavailable, submit_children
from orbit_sdk.worker.internals.django import open_blocks
from orbit_sdk.worker.outcomes import Fail

KEY_REUSE_SECONDS = 90 * 86_400  # Orbit keeps an idempotency key for at least this long.
_ROLLED_BACK = "the function returned, but set_rollback() or a database error that it caught undid its transaction"

LOCK_WAIT_SECONDS = 5
_STORED = "origin_time, result, attempt_id, children, fences"

_Values = Sequence[str | int | datetime | None]


class ProjectRecords:
    """Implements the worker's `CompletionRecords` on the project's databases."""

    def run(self, work: AtomicWork, function: Callable[[], str]) -> str:
        try:
            return _Completion(work).run(function)
        except DatabaseError as error:
            alias = database_of(work.database)
            if _is_in_worker(alias) and is_caused_by_outage(error, alias):
                raise RecordUnavailable(f"the database became unusable during the transaction: {error}") from error
            raise

    def settle(self, work: AtomicWork, last_token: int) -> str | None:
        completion = _Completion(work)
        record = completion.read_or_fence(last_token)
        completion.submit_children(record)
        return record.result

    async def in_database_thread(self, function: Callable[[], object]) -> object:
        return await sync_to_async(function)()


class _Completion:
    def __init__(self, work: AtomicWork) -> None:
        assert work.ctx.task.origin is not None  # noqa: S101 (every offer has one)
        # The origin identifies the work across replays: a digest, and the time at which Orbit first accepted it.
        digest, _, seconds = work.ctx.task.origin.partition(":")
        self._ctx = work.ctx
        self._key = hashlib.sha256(json.dumps([digest, work.step]).encode()).hexdigest()
        self._origin_time = int(seconds)
        self._alias = database_of(work.database)
        self._connection = connections[self._alias]
        # A test lends its connections to the task, and the `atomic()` blocks that the test has opened are allowed.
        if len(open_blocks(self._connection)) > (borrowed_blocks(self._alias) or 0):
            raise ConfigError("atomic cannot be used inside transaction.atomic(), which could roll the work back later")

    def run(self, function: Callable[[], str]) -> str:
        token = int(self._ctx.fencing_token)
        with ExitStack() as open_transaction:
            with self._reporting_outages():
                record = open_transaction.enter_context(self._locked())
                if record.result is not None:
                    open_transaction.close()  # This commit can meet an outage too.
            if record.result is not None:
                self.submit_children(record)
                return record.result
            # Each task ID has its own fence, because a replay shares the record but has tokens of its own.
            if token <= record.fences.get(self._ctx.task.task_id, 0):
                raise Fail("ATTEMPT_FENCED", "Orbit has concluded that this attempt did not commit", retryable=True)
            callbacks = Callbacks(self._ctx, self._connection)
            with refusing_escapes(self._connection), deferring_children(self._ctx, self._connection):
                result = function()
            callbacks.before_commit()
            record.children = encode_children(callbacks.published)
            self._store(record, result)
            try:
                open_transaction.close()  # the commit
            except DatabaseError as error:
                record = self._after_failed_commit(error, token)
                if record.result is None:
                    raise
                if record.attempt_id != self._ctx.attempt_id:  # Another attempt committed, and runs the callbacks.
                    self.submit_children(record)
                    return record.result
        callbacks.after_commit()
        self.submit_children(record)
        return result

    def submit_children(self, record: CompletionRecord) -> None:
        """Submit what the committed work has published, and erase it from the record, because it may be sensitive."""
        if record.children is None:
            return
        submit_children(self._ctx, decode_children(record.children))
        try:
            with own_statements():
                CompletionRecord.objects.using(self._alias).filter(key=self._key).update(children=None)
        except DatabaseError as error:  # The work is complete, so this must not fail it.
            self._ctx.log.warning("the submitted children stay in the completion record: %s", error)

    def read_or_fence(self, last_token: int) -> CompletionRecord:
        """Wait for an open transaction, and return the record. Without a result, fence the attempts up to the token."""
        task_id = self._ctx.task.task_id
        with self._reporting_outages(), self._locked() as record:
            if record.result is None and last_token > record.fences.get(task_id, 0):
                row = CompletionRecord.objects.using(self._alias).filter(key=self._key)
                row.update(fences={**record.fences, task_id: last_token})
            return record

    @contextmanager
    def _locked(self) -> Iterator[CompletionRecord]:
        """Begin a transaction that locks the record, which is inserted if it is missing."""
        task = self._ctx.task
        new = CompletionRecord(
            key=self._key,
            origin_time=self._origin_time,
            queue_id=task.queue_id,
            handler=task.handler,
            used_at=timezone.now(),
        )
        with transaction.atomic(self._alias):
            record = lock_record(self._connection, new)
            # Once Orbit has forgotten an idempotency key, new work can use it, and gets the same record key.
            is_of_other_work = abs(record.origin_time - self._origin_time) >= KEY_REUSE_SECONDS
            if is_of_other_work:
                new.save(using=self._alias)
                record = new
            yield record

    @contextmanager
    def _reporting_outages(self) -> Iterator[None]:
        """Turn a temporary database error into RecordUnavailable, and explain a missing table."""
        try:
            with own_statements():
                yield
        except DatabaseError as error:
            may_be_outage_or_missing_table = isinstance(error, OperationalError | InterfaceError | ProgrammingError)
            if not may_be_outage_or_missing_table and not refuses_writes(error):
                raise
            if not is_temporary(self._connection, error):
                # A broken transaction allows no query for whether the table is missing.
                if self._connection.needs_rollback or has_records(self._alias):
                    raise
                raise missing_table(self._alias) from error
            # RecordUnavailable makes the task wait and try again. A test skips waits, so it would loop.
            if not _is_in_worker(self._alias):
                raise
            raise RecordUnavailable(f"the completion record is locked or cannot be reached: {error}") from error

    def _store(self, record: CompletionRecord, result: str) -> None:
        if self._connection.needs_rollback or not store_result(self._connection, record, result, self._ctx.attempt_id):
            raise Fail("ROLLED_BACK", _ROLLED_BACK)

    def _after_failed_commit(self, error: DatabaseError, token: int) -> CompletionRecord:
        """Read the record, because only the commit's reply may have been lost."""
        try:
            # Only the earlier attempts are fenced, because this one may try its transaction again.
            return self.read_or_fence(token - 1)
        except (RecordUnavailable, DatabaseError) as lookup_error:
            raise CommitUnknown(f"the database did not confirm the commit: {error}") from lookup_error


def _is_in_worker(alias: str) -> bool:
    """False if the work runs on its caller's connections, as it does in a test."""
    return borrowed_blocks(alias) is None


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
    """Quote the table and its column `key`, which is a reserved word."""
    return connection.ops.quote_name(CompletionRecord._meta.db_table), connection.ops.quote_name("key")
