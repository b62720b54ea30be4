"""Makes a Django database backend borrow a connection for each transaction or standalone statement.

With a pool, a thread's `DatabaseWrapper` has a connection only during a *use*: a statement, a transaction or a
`borrowed()` block. Uses nest, and the outermost one takes the loan. A thread therefore never holds two connections, so
threads cannot deadlock on the pool.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, ClassVar, cast

from django.db import DEFAULT_DB_ALIAS
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import CursorWrapper
from django.dispatch import Signal

from tasks_app.contract.driver_errors import refuses_login
from tasks_app.databases.pool import POOL_SETTING, ConnectionPool, Loan, Session, borrower
from tasks_app.databases.pooled_cursor import PooledCursor
from tasks_app.databases.time_limits import RESPONSE_TIMEOUT_SECONDS

login_refused = Signal()


class PooledWrapper(BaseDatabaseWrapper):
    # The names of the wrapper's attributes that describe the driver's connection. They go to the pool with it.
    session_attributes: ClassVar[tuple[str, ...]] = ()
    has_result_sets: ClassVar[bool] = False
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
            # If a transaction has begun, it keeps the use until the next call. Otherwise the use ends below.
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
        except Exception as error:  # Django has not translated the driver's error yet.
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
        self.autocommit = True
        self.closed_in_transaction = self.needs_rollback = self.errors_occurred = self.is_lost = False
        if session is not None:
            for name, value in session.attributes.items():
                setattr(self, name, value)
            if self._must_reconnect:  # This thread's last connection may have broken, and so may this one.
                self.close()

    def _detach(self) -> Session | None:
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
