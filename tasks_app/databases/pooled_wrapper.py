"""Makes a Django database backend borrow a connection for each transaction or statement, and replace lost ones.

With a pool, a thread's `DatabaseWrapper` has a connection only during a *use*: a statement, a transaction or a
`borrowed()` block. Uses nest, and the outermost one takes the loan. A thread therefore never holds two connections, so
threads cannot deadlock on the pool.

Cursors read all results at once. A driver's cursor that outlived its statement or transaction would use a connection
that another thread has borrowed.

`PingingWrapper` pings a connection that has been idle. Pinging before every use would cost a round trip, and never
pinging would fail the first caller after an idle timeout.
"""

import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from itertools import islice
from typing import Any, ClassVar, NamedTuple, Self, cast

from django.db import DEFAULT_DB_ALIAS
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import CursorWrapper
from django.dispatch import Signal

from tasks_app.contract.driver_errors import refuses_login
from tasks_app.databases.pool import POOL_SETTING, ConnectionPool, Loan, Session, borrower
from tasks_app.databases.time_limits import RESPONSE_TIMEOUT_SECONDS

login_refused = Signal()

Row = tuple[Any, ...]

IDLE_SECONDS_BEFORE_PING = 3.0


class PooledWrapper(BaseDatabaseWrapper):
    # The names of the wrapper's attributes that describe the driver's connection. They go to the pool with it.
    session_attributes: ClassVar[tuple[str, ...]] = ()
    has_result_sets: ClassVar[bool] = False  # whether the driver returns one result for each statement of a packet
    is_lost = False  # set by the engine's backend after a fatal error; the connection is then not used again

    def __init__(self, settings_dict: dict[str, Any], alias: str = DEFAULT_DB_ALIAS) -> None:
        super().__init__(settings_dict, alias)
        self._lender: ConnectionPool | None = settings_dict.get(POOL_SETTING)
        self._loan: Loan | None = None
        self._uses = 0
        self._transaction_has_use = False  # whether one of those uses is an open transaction
        # Whether to open a new connection instead of reusing an idle one. Unlike `is_lost`, it outlasts a loan.
        self._must_reconnect = False

    @contextmanager
    def borrowed(self, *, may_use_renewal_connection: bool = False) -> Iterator[None]:
        self._begin_use(may_use_renewal_connection=may_use_renewal_connection)
        try:
            self.ensure_connection()
            yield
        finally:
            self._end_use()

    def ensure_connection(self) -> None:
        """Connects as Django does, except between loans, where the next use will borrow a connection."""
        if self._lender is None or self._uses or self.in_atomic_block:
            super().ensure_connection()
        else:
            self.autocommit = True  # as on every idle connection

    def _cursor(self, name: str | None = None) -> CursorWrapper:
        if self._lender is None:
            return cast(CursorWrapper, super()._cursor(name))  # type: ignore[misc]
        cursor = PooledCursor(
            self._borrow_cursor, has_result_sets=self.has_result_sets, no_rows=self.features.empty_fetchmany_value
        )
        return cast(CursorWrapper, cursor)

    @contextmanager
    def _borrow_cursor(self) -> Iterator[CursorWrapper]:
        self._begin_use()
        try:
            with super()._cursor() as cursor:  # type: ignore[misc]
                yield cursor
        finally:
            self._end_use()

    @contextmanager
    def temporary_connection(self) -> Iterator[CursorWrapper]:
        """Yields a real cursor for one block. Unlike Django's version, it does not close a pooled connection."""
        cursor_context = super().temporary_connection() if self._lender is None else self._borrow_cursor()
        with cursor_context as cursor:
            yield cursor

    def set_autocommit(self, autocommit: bool, force_begin_transaction_with_broken_autocommit: bool = False) -> None:
        """Borrows or returns a connection. Django calls this at both ends of a transaction, and when it connects."""
        self.validate_no_atomic_block()
        # Django's method needs a connection. An open transaction has a use already, which this call takes over.
        if not self._transaction_has_use:
            self._begin_use()
        self._transaction_has_use = False
        try:
            super().set_autocommit(autocommit, force_begin_transaction_with_broken_autocommit)
            self._transaction_has_use = not autocommit
        finally:
            if not self._transaction_has_use:
                self._end_use()

    def commit(self) -> None:
        try:
            super().commit()
        except BaseException:
            # The loan ends before the caller can close the connection, so this flag keeps it out of the pool.
            self._must_reconnect = True
            raise

    def connect(self) -> None:
        try:
            super().connect()
        # Django has not translated the driver's error yet. `login_watch.py` receives the signal.
        except Exception as error:
            if refuses_login(error):
                login_refused.send(type(self))
            raise
        self._must_reconnect = False

    def close(self) -> None:
        """Also makes this thread's next statement open a new connection, since the idle ones may be broken too."""
        self._must_reconnect = True
        try:
            super().close()
        finally:
            # `set_autocommit` normally ends a transaction's use, but Django does not call it on a closed connection.
            if self.closed_in_transaction and self._transaction_has_use:
                self._transaction_has_use = False
                self._end_use()

    def _begin_use(self, *, may_use_renewal_connection: bool = False) -> None:
        if self._lender is not None and not self._uses and not self.in_atomic_block:
            # `borrower.deadline` is the time by which this thread's transaction must end, if it has such a limit.
            seconds = max(1.0, min(RESPONSE_TIMEOUT_SECONDS, borrower.deadline - time.monotonic()))
            loan = self._lender.acquire(seconds, may_use_renewal_connection=may_use_renewal_connection)
            try:
                self._attach(loan.session)
            except BaseException:
                self._lender.release(loan, None)
                raise
            self._loan = loan
        self._uses += 1

    def _end_use(self) -> None:
        if self._lender is None or self._loan is None or self._uses > 1:
            self._uses -= 1
            return
        session = None
        try:
            session = self._detach()
        finally:
            self._lender.release(self._loan, session)
            self._loan, self._uses = None, 0

    def _attach(self, session: Session | None) -> None:
        """Takes over a pooled connection. With None, the next statement opens a new one."""
        self.autocommit = True
        self.closed_in_transaction = self.needs_rollback = self.errors_occurred = self.is_lost = False
        if session is not None:
            for name, value in session.attributes.items():
                setattr(self, name, value)
            if self._must_reconnect:
                self.close()

    def _detach(self) -> Session | None:
        """Gives up the connection and returns it for the pool, or returns None if it cannot be used again."""
        if self.connection is None or self.closed_in_transaction:
            return None
        is_suspect = self.is_lost or self._must_reconnect or not self.autocommit
        if is_suspect or (self.errors_occurred and not self.is_usable()):
            self.close()
            return None
        attributes = {name: getattr(self, name) for name in ("connection", *self.session_attributes)}
        session = Session(attributes, self.connection.close)
        self.connection = None
        return session


class _Result(NamedTuple):
    rows: Iterator[Row] = iter(())
    rowcount: int = -1
    description: Sequence[Sequence[object]] | None = None
    lastrowid: int | None = None


class PooledCursor:
    """A DB-API cursor that borrows a connection for each `execute`.

    `no_rows` is what the driver's `fetchmany()` returns after the last row. Django reads until it gets that value.
    """

    def __init__(
        self,
        borrow_cursor: Callable[[], AbstractContextManager[CursorWrapper]],
        *,
        has_result_sets: bool,
        no_rows: Sequence[Row],
    ) -> None:
        self._borrow_cursor = borrow_cursor
        self._has_result_sets = has_result_sets
        self._no_rows = no_rows
        self._make_current(_Result())
        self._later_results: deque[_Result] = deque()

    def execute(self, sql: str, params: Sequence[Any] | None = None) -> Self:
        return self._run(lambda cursor: cursor.execute(sql, params))

    def executemany(self, sql: str, param_list: Sequence[Sequence[Any]]) -> Self:
        return self._run(lambda cursor: cursor.executemany(sql, param_list))

    def _run(self, send: Callable[[CursorWrapper], object]) -> Self:
        self.close()
        with self._borrow_cursor() as cursor:
            send(cursor)
            results = deque([_read(cursor)])
            while self._has_result_sets and cursor.nextset():
                results.append(_read(cursor))
        self._make_current(results.popleft())
        self._later_results = results
        return self

    def _make_current(self, result: _Result) -> None:
        self._rows, self.rowcount, self.description, self.lastrowid = result

    def nextset(self) -> bool | None:
        if not self._later_results:
            return None
        self._make_current(self._later_results.popleft())
        return True

    def fetchone(self) -> Row | None:
        return next(self._rows, None)

    def fetchmany(self, size: int = 1) -> Sequence[Row]:
        return list(islice(self._rows, size)) or self._no_rows

    def fetchall(self) -> list[Row]:
        return list(self._rows)

    def close(self) -> None:
        self._rows = iter(())
        self._later_results.clear()

    def __iter__(self) -> Iterator[Row]:
        return self._rows

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


def _read(cursor: CursorWrapper) -> _Result:
    description = cursor.description
    rows = () if description is None else cursor.fetchall()
    return _Result(iter(rows), cursor.rowcount, description, getattr(cursor, "lastrowid", None))


class PingingWrapper(PooledWrapper):
    _used_at = 0.0

    def get_autocommit(self) -> bool:
        """Returns the mode without a ping, so that a request that needs no database does not wait during an outage."""
        if self.connection is None:
            self.ensure_connection()
        return bool(self.autocommit)

    def ensure_connection(self) -> None:
        now = time.monotonic()
        if self.connection is not None and not self.in_atomic_block:
            needs_ping = now - self._used_at > IDLE_SECONDS_BEFORE_PING
            if self.is_lost or (needs_ping and not self.is_usable()):
                self.close()
        self._used_at = now
        super().ensure_connection()
