"""Runs database transactions, retries them where that is safe, and resolves commits with an unknown outcome.

`run_transaction(fn)` handles errors as follows:

- Deadlock, lock wait timeout, the other `ROLLED_BACK_CODES`, or a locked SQLite database: rolls back and retries a
  limited number of times, with jitter. A deadlock at COMMIT is also a definite rollback.
- Connection lost before COMMIT, or a server that refuses writes: the server has rolled back, so the transaction is
  retried once on a new connection.
- Any other error at COMMIT, or no response: calls `on_unknown` if given, otherwise raises `CommitOutcomeUnknown`.
- `Restart`: rolls back, runs its preparation and retries.
- Any other error: rolls back and raises it.

`fn` must have no effect outside the database except through `tx.after_commit`. After a failed statement, the
transaction is rolled back even if `fn` catches the error. A lock wait timeout, for example, rolls back only that
statement, and a partial transaction must never commit.
"""

import logging
import random
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice
from typing import Any, Final, TypeVar

from django.db import DatabaseError, Error, IntegrityError, InterfaceError, OperationalError, connections, transaction

from tasks_app.databases import time_limits
from tasks_app.databases.backend import ErrorCode, backend_of
from tasks_app.databases.dialect import Packet, Query, insert_statement
from tasks_app.databases.error_codes import ENGINES, ROLLED_BACK_CODES
from tasks_app.databases.pool import borrower
from tasks_app.instants import process_now_us
from tasks_app.observability import telemetry

logger = logging.getLogger(__name__)
T = TypeVar("T")

DATABASE = "default"
TRIES_MAX = 8
BACKOFF_SECONDS_MIN, BACKOFF_SECONDS_MAX = 0.005, 0.5
# For group commits, in which several requests share one transaction. While one is running, new requests wait for it at
# least this long before they start another.
BATCH_WAIT_SECONDS = 0.025
TRANSACTION_SECONDS_MAX = 30.0  # no lock wait or retry goes beyond this time, because callers and threads are blocked
assert time_limits.NEXT_STATEMENT_SECONDS + time_limits.ROW_LOCK_SECONDS < TRANSACTION_SECONDS_MAX, (
    "must exceed the time until the server frees a dead client's locks"
)


class CommitOutcomeUnknown(Exception):
    """COMMIT got no clear response, so the transaction may or may not have taken effect. Never retry it blindly."""


class Restart(OperationalError):
    """Makes `run_transaction` roll back, call `prepare` and run again, because some cached knowledge was outdated."""

    def __init__(self, reason: str, prepare: Callable[[], None]) -> None:
        super().__init__(reason)
        self.prepare = prepare


class Tx:
    """A cursor that provides raw SQL for hot paths, the database clock and after-commit callbacks."""

    def __init__(self) -> None:
        self.connection: Any = connections[DATABASE]
        self._cursor = self.connection.cursor()
        self._now_us: int | None = None
        self._after_commit: list[Callable[[], None]] = []
        self._failure: Error | None = None
        self._rolls_back = False
        self._sent_ahead: list[tuple[Sequence[Query], list[list[tuple[Any, ...]]]]] = []  # each with room for its rows
        backend = backend_of(self.connection)
        self._sends_batches = backend.sends_batches
        self.dialect = backend.dialect

    @contextmanager
    def driver_cursor(self) -> Iterator[None]:
        """Runs all statements of the block on one cursor of the driver, which saves opening one for each.

        The pooled cursor is put back at the end, because another thread may have this connection later.
        """
        pooled = self._cursor
        try:
            with self.connection.temporary_connection() as self._cursor:
                yield
        finally:
            self._cursor = pooled

    @property
    def now_us(self) -> int:
        """The database's clock, read once per transaction (SQLite: the process's clock)."""
        if self._now_us is None:
            clock = self.dialect.now_us_sql
            self._now_us = int(self.rows(f"SELECT {clock}")[0][0]) if clock else process_now_us()
        return self._now_us

    @property
    def now_sql(self) -> str:
        """Returns an SQL expression for `now_us` to add to another SELECT. Pass the value to `set_now`."""
        return self.dialect.now_us_sql or str(self.now_us)

    def now_query(self) -> Query:
        """Returns a SELECT of the clock to send with other queries. Pass the value to `set_now`."""
        return f"SELECT {self.now_sql}", ()

    def set_now(self, now_us: Any, *, again: bool = False) -> None:
        """Sets `now_us` to a time that another statement has read, unless it is set already.

        With `again`, it also advances a time that is set. A transaction needs that after it has locked further rows:
        another transaction may have stamped those rows with a later time than the first reading.
        """
        if again or self._now_us is None:
            self._now_us = max(int(now_us), self._now_us or 0)

    def has_due(self, table: str, column: str) -> bool:
        """Whether any time in this indexed column has passed. The same statement reads the clock for `now_us`."""
        earliest = f"SELECT MIN({column}) FROM {table} WHERE {column} IS NOT NULL"
        ((now_us, due_at),) = self.rows(f"SELECT {self.now_sql}, ({earliest})")
        self.set_now(now_us)
        return due_at is not None and int(due_at) <= self.now_us

    def execute(self, sql: str, params: Sequence[Any] = ()) -> int:
        """Returns the number of rows matched."""
        return self._one(sql, params, lambda: self._cursor.rowcount)

    def rows(self, sql: str, params: Sequence[Any] = ()) -> list[tuple[Any, ...]]:
        return self._one(sql, params, self._rows_if_any)

    def row(self, sql: str, params: Sequence[Any] = ()) -> tuple[Any, ...] | None:
        return self._one(sql, params, lambda: self._cursor.fetchone())

    def _one(self, sql: str, params: Sequence[Any], read: Callable[[], T]) -> T:
        try:
            self._cursor.execute(sql, params)
            return read()
        except Error as error:
            self._failure = error
            raise

    def queries(self, *queries: Query) -> list[list[tuple[Any, ...]]]:
        """Returns the rows of several SELECTs, in one round trip if the driver supports it."""
        ahead, self._sent_ahead = self._sent_ahead, []
        results = iter(self._read([*(query for group, _ in ahead for query in group), *queries]))
        for group, rows in ahead:
            rows.extend(islice(results, len(group)))
        return list(results)

    def send_ahead(self, *queries: Query) -> Callable[[], list[list[tuple[Any, ...]]]]:
        """Makes SELECTs go first in the next call of `queries`. The result returns their rows, or sends them itself."""
        rows: list[list[tuple[Any, ...]]] = []
        self._sent_ahead.append((queries, rows))

        def read() -> list[list[tuple[Any, ...]]]:
            if not rows:
                self.queries()
            return rows

        return read

    def _read(self, queries: Sequence[Query]) -> list[list[tuple[Any, ...]]]:
        if not self._sends_batches or not queries:
            return [self.rows(sql, params) for sql, params in queries]
        return self._send(queries, lambda: list(self._cursor.fetchall()))

    def script(self, statements: Sequence[Query]) -> list[int]:
        """Returns the rows matched by each of several statements, in one round trip if the driver supports it."""
        if not self._sends_batches or len(statements) <= 1:
            return [self.execute(sql, params) for sql, params in statements]
        return self._send(statements, lambda: self._cursor.rowcount)

    def script_then_queries(
        self, statements: Sequence[Query], queries: Sequence[Query]
    ) -> tuple[list[int], list[list[tuple[Any, ...]]]]:
        """Returns the results of `script` and of `queries`, in one round trip if the driver supports it."""
        if not self._sends_batches:
            return self.script(statements), self.queries(*queries)
        results = self._send([*statements, *queries], lambda: (self._cursor.rowcount, self._rows_if_any()))
        return [count for count, _ in results[: len(statements)]], [rows for _, rows in results[len(statements) :]]

    def _rows_if_any(self) -> list[tuple[Any, ...]]:
        return list(self._cursor.fetchall()) if self._cursor.description else []

    def _send(self, statements: Sequence[Query], read: Callable[[], T]) -> list[T]:
        packet = Packet(statements)
        try:
            self._cursor.execute(packet, packet.params)
            results = [read()]
            while self._cursor.nextset():
                results.append(read())
        except Error as error:
            self._failure = error
            raise
        return results

    def insert(self, table: str, columns: Sequence[str], rows: Sequence[Sequence[Any]]) -> None:
        if rows:
            self.execute(*insert_statement(table, columns, rows))

    def after_commit(self, action: Callable[[], None]) -> None:
        """Runs `action` once the transaction has committed. A rollback or a retry discards it."""
        self._after_commit.append(action)

    def set_rollback(self) -> None:
        """Makes the transaction roll back when `fn` returns. The caller still gets the return value."""
        self._rolls_back = True

    def raise_if_failed(self) -> None:
        if self._failure is not None:
            raise self._failure
        if self.connection.needs_rollback:
            raise transaction.TransactionManagementError("a statement failed, so the transaction is rolled back")


# Checks that run before each try. One raises OperationalError to prevent changes, as in a copy of the database.
preconditions: list[Callable[[], None]] = []


@contextmanager
def transaction_deadline(moment: float) -> Iterator[None]:
    """Sets a deadline (in `time.monotonic()` seconds) for this thread's lock waits, pool waits and retries."""
    before = borrower.deadline
    borrower.deadline = min(moment, before)
    try:
        yield
    finally:
        borrower.deadline = before


def seconds_left() -> float:
    return min(TRANSACTION_SECONDS_MAX, borrower.deadline - time.monotonic())


def run_transaction[T](
    fn: Callable[[Tx], T], *, on_unknown: Callable[[], T] | None = None, within_seconds: float = TRANSACTION_SECONDS_MAX
) -> T:
    """Returns what `fn` returned, once its transaction is committed.

    If the outcome of COMMIT is unknown, the result of `on_unknown` is returned instead. It must find out whether the
    commit took effect, in a transaction of its own and with a locking read, which waits for the lost one to end.
    `within_seconds` limits the lock waits and retries of `fn`, but not those of `on_unknown`.

    Raises CommitOutcomeUnknown if `on_unknown` is needed but is missing or cannot reach the database.
    """
    connection = connections[DATABASE]
    backend = backend_of(connection)
    ends_at = time.monotonic() + min(seconds_left(), within_seconds)
    for try_number in range(1, TRIES_MAX + 1):
        committing = False
        # A statement with which another connection can wait for this transaction to end, if the engine needs one.
        end_sql = None
        tx: Tx | None = None
        try:
            for require in preconditions:
                require()
            with backend.writing(ends_at - time.monotonic()), transaction.atomic(using=DATABASE, durable=True):
                tx = Tx()
                with tx.driver_cursor():
                    result = fn(tx)
                if tx._rolls_back:
                    transaction.set_rollback(True, using=DATABASE)
                    return result
                tx.raise_if_failed()
                end_sql = backend.transaction_end_sql()
                committing = True
        except Restart as restart:
            if try_number == TRIES_MAX:
                raise
            with transaction_deadline(ends_at):
                restart.prepare()
        except (OperationalError, InterfaceError) as error:
            code = error_code(error)
            if _is_lock_conflict(error, code):
                telemetry.database_retried(code)
                if try_number == TRIES_MAX or time.monotonic() >= ends_at:
                    raise
            elif committing:
                # Even an explicit error leaves the outcome open. A server that has lost its cluster answers with error
                # 1180 or 3100, but other members of the cluster may have committed.
                _drop(connection)
                telemetry.commit_outcome_unknown()
                return _resolve(on_unknown, error, end_sql)
            elif is_lost(error):
                _drop(connection)
                telemetry.database_retried(code)
                # If a new connection fails too, the database is probably down, and the caller decides how long to wait.
                if try_number >= 2:
                    raise
            else:
                raise
            time.sleep(_backoff_seconds(try_number))
        else:
            # Outside the `try`: the commit has happened, so a failure from here on must not cause a retry.
            for action in tx._after_commit:
                action()
            return result
    raise AssertionError("unreachable: the last try returns or raises")


def run_idempotent_transaction[T](fn: Callable[[Tx], T]) -> T:
    """Like `run_transaction`, but runs `fn` again after an unknown commit. `fn` must detect its own committed work."""
    return run_transaction(fn, on_unknown=lambda: run_transaction(fn))


def run_verified_transaction[T](
    fn: Callable[[Tx], T], *, on_unknown_commit: Callable[[T], T], within_seconds: float = TRANSACTION_SECONDS_MAX
) -> T:
    """Like `run_transaction`, for a caller that needs the result of `fn` to check an unknown commit.

    `on_unknown_commit` gets that result, looks up how much of it was committed, and returns the corrected result.
    """
    results: list[T] = []

    def run(tx: Tx) -> T:
        results.append(fn(tx))
        return results[-1]

    return run_transaction(run, on_unknown=lambda: on_unknown_commit(results[-1]), within_seconds=within_seconds)


def _is_lock_conflict(error: Exception, code: ErrorCode) -> bool:
    return code in ROLLED_BACK_CODES or any(engine.is_busy(error) for engine in ENGINES)


def _resolve[T](on_unknown: Callable[[], T] | None, cause: Exception, end_sql: str | None) -> T:
    if on_unknown is None:
        raise CommitOutcomeUnknown(str(cause)) from cause
    try:
        if end_sql is not None:
            # Until the lost transaction ends, a lookup would miss rows that it may still commit.
            run_transaction(lambda tx: tx.execute(end_sql))
        return on_unknown()
    except (OperationalError, InterfaceError) as error:
        raise CommitOutcomeUnknown(str(error)) from error


def error_code(error: Exception) -> ErrorCode:
    for engine in ENGINES:
        code = engine.code(error)
        if code:
            return code
    return 0


def run_insert_transaction[T](fn: Callable[[Tx], T], *, unique: str, on_unknown: Callable[[], T] | None = None) -> T:
    """Like `run_transaction`, for an `fn` that inserts a row if it does not exist.

    If a concurrent insert violates the constraint `unique`, `fn` runs again and finds the row.
    """
    while True:
        try:
            return run_transaction(fn, on_unknown=on_unknown)
        except IntegrityError as error:
            if not violated(error, unique):
                raise


def violated(error: Exception, *constraints: str) -> bool:
    """Whether a statement violated one of these unique or CHECK constraints. Without names, any of them counts.

    Use the constraint's name in the model, which works on every engine. A primary key is called `PRIMARY`, and the
    constraint of a field with `unique=True` has the column's name, such as `username`.
    """
    if not isinstance(error, IntegrityError):
        return False
    for engine in ENGINES:
        name = engine.constraint(error)
        if name:
            return not constraints or name in constraints
    return False


def is_lost(error: Exception) -> bool:
    return isinstance(error, InterfaceError) or any(engine.is_lost(error) for engine in ENGINES)


# The errors raised while the database is unavailable. InterfaceError is not a subclass of DatabaseError.
UNAVAILABLE_ERRORS: Final = (OperationalError, InterfaceError, CommitOutcomeUnknown)


def is_database_unavailable(error: BaseException) -> bool:
    return isinstance(error, UNAVAILABLE_ERRORS)


def _drop(connection: Any) -> None:
    try:
        connection.close()
    except DatabaseError:
        logger.debug("closing a lost connection failed", exc_info=True)


def _backoff_seconds(try_number: int) -> float:
    ceiling = min(BACKOFF_SECONDS_MAX, BACKOFF_SECONDS_MIN * 2**try_number)
    return random.uniform(BACKOFF_SECONDS_MIN, ceiling)  # noqa: S311 - jitter


@contextmanager
def reading() -> Iterator[Tx]:
    """A cursor for reads outside a transaction. Its after-commit callbacks never run."""
    yield Tx()


def database_now_us() -> int:
    return Tx().now_us
