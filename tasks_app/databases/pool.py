"""A bounded pool of database connections, shared fairly by the threads of one process.

Each thread borrows for a *key*, which is usually the application that it is working for. A free connection goes to the
waiting key with the fewest loans, up to its share (`tasks_app.shares`). The renewal connection keeps busy tenants from
making leases expire.

An idle server should keep only one connection open, so the pool counts *overlaps*: requests that find a connection in
use. After few overlaps, the pool becomes *shrunken*: it lends one connection at a time, so that periodic jobs that
coincide do not reopen the others. It grows again after many overlaps, or when a thread has waited for too long.
"""

import math
import threading
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final

from django.db import DEFAULT_DB_ALIAS, OperationalError, connections

from tasks_app.shares import may_take

POOL_SETTING: Final = "ORBIT_POOL"
# The key of the thread that listens for notifications. It keeps its loan, so a shrunken pool does not wait for it.
LISTENER_KEY: Final = "listener"
SHRINK_SECONDS: Final = 5.0
OVERLAPS_MAX: Final = 25  # between two calls of `shrink`; the periodic jobs of an idle server cause fewer
# How long a thread waits for the one connection of a shrunken pool, before the pool grows.
TURN_SECONDS_MAX: Final = 0.1


class PoolTimeout(OperationalError):
    """No connection became free in time, so nothing was sent."""


@dataclass(frozen=True, slots=True)
class Session:
    """An idle connection. The borrower copies `attributes`, the driver's connection and its state, to its wrapper."""

    attributes: Mapping[str, object]
    close: Callable[[], None]


@dataclass(slots=True, eq=False)
class Loan:
    """The right to use one connection. Without a `session`, the borrower opens one."""

    key: Hashable
    may_use_renewal_connection: bool
    session: Session | None = None
    granted: threading.Event = field(default_factory=threading.Event)


class _Borrower(threading.local):
    key: Hashable = None
    may_use_renewal_connection = False
    deadline = math.inf  # in `time.monotonic()` seconds; see `transactions.transaction_deadline`


borrower = _Borrower()


class ConnectionPool:
    def __init__(self, size: int) -> None:
        if size < 2:
            raise ValueError("a pool needs at least two connections, because one is reserved")
        self.size = size
        self._lock = threading.Lock()
        self._idle: list[Session] = []  # the most recently used last
        self._waiting: list[Loan] = []
        self._held: Counter[Hashable] = Counter()
        self._renewal_loan: Loan | None = None
        self._is_shrunken = False
        self._overlaps = 0

    @property
    def waiting(self) -> int:
        return len(self._waiting)

    def acquire(self, seconds: float, *, may_use_renewal_connection: bool = False) -> Loan:
        loan = Loan(borrower.key, may_use_renewal_connection or borrower.may_use_renewal_connection)
        with self._lock:
            self._waiting.append(loan)
            if self._is_in_use():
                self._overlaps += 1
            self._grow_if_busy()
            self._lend()
            was_shrunken = self._is_shrunken
        if was_shrunken and not loan.granted.wait(min(seconds, TURN_SECONDS_MAX)):
            with self._lock:
                self._overlaps += OVERLAPS_MAX + 1  # One long wait counts as enough overlaps to make the pool grow.
                self._grow_if_busy()
                self._lend()
        if not loan.granted.wait(seconds):
            with self._lock:
                if not loan.granted.is_set():
                    self._waiting.remove(loan)
                    raise PoolTimeout(
                        f"no database connection became available within {seconds:.0f} s"
                        f" (ORBIT_DATABASE_CONNECTIONS is {self.size})"
                    )
        return loan

    def release(self, loan: Loan, session: Session | None) -> None:
        """`session` is None if the connection was closed."""
        with self._lock:
            if session is not None:
                self._idle.append(session)
            if loan is self._renewal_loan:
                self._renewal_loan = None
            else:
                self._held[loan.key] -= 1
                if not self._held[loan.key]:
                    del self._held[loan.key]
            self._lend()

    def shrink(self) -> None:
        with self._lock:
            # A thread that is already waiting would not notice a shrink, and so would not make the pool grow again.
            if not self._waiting:
                self._is_shrunken = self._overlaps <= OVERLAPS_MAX
            self._overlaps = 0
            idle_max = 0 if self._is_in_use() else 1
            while self._is_shrunken and len(self._idle) > idle_max:
                self._idle.pop(0).close()

    def close_idle(self) -> None:
        with self._lock:
            while self._idle:
                self._idle.pop().close()

    def _is_in_use(self) -> bool:
        return bool(self._held.keys() - {LISTENER_KEY}) or self._renewal_loan is not None

    def _may_lend(self) -> bool:
        return not (self._is_shrunken and self._is_in_use())

    def _grow_if_busy(self) -> None:
        if self._overlaps > OVERLAPS_MAX:
            self._is_shrunken = False

    def _lend(self) -> None:
        """The caller holds the lock."""
        if self._renewal_loan is None and self._may_lend():
            self._renewal_loan = next((loan for loan in self._waiting if loan.may_use_renewal_connection), None)
            if self._renewal_loan is not None:
                self._grant(self._renewal_loan)
        while self._waiting and self._may_lend():
            loan = min(self._waiting, key=lambda loan: self._held[loan.key])
            free = self.size - 1 - self._held.total()  # One is the renewal connection.
            if not may_take(self._held[loan.key], free):
                return
            self._held[loan.key] += 1
            self._grant(loan)

    def _grant(self, loan: Loan) -> None:
        self._waiting.remove(loan)
        loan.session = self._idle.pop() if self._idle else None
        loan.granted.set()


@contextmanager
def pooling(size: int | None) -> Iterator[ConnectionPool | None]:
    """Makes this thread, and those that have not used the database yet, share `size` connections.

    With None, each thread keeps a connection of its own.
    """
    if size is None:
        yield None
        return
    pool = ConnectionPool(size)
    unpooled = connections[DEFAULT_DB_ALIAS]
    unpooled.close()
    connections.settings[DEFAULT_DB_ALIAS][POOL_SETTING] = pool
    # Django builds this thread a new wrapper at the next use, and that wrapper finds the pool in its settings.
    del connections[DEFAULT_DB_ALIAS]
    try:
        yield pool
    finally:
        del connections.settings[DEFAULT_DB_ALIAS][POOL_SETTING]
        connections[DEFAULT_DB_ALIAS] = unpooled
        pool.close_idle()


def borrow_for(key: Hashable) -> None:
    """Counts the connections that this thread borrows from here on against the share of `key`."""
    borrower.key = key


@contextmanager
def using_renewal_connection() -> Iterator[None]:
    """Lets this thread use the renewal connection. The block must not wait for row locks, or renewals would wait."""
    before, borrower.may_use_renewal_connection = borrower.may_use_renewal_connection, True
    try:
        yield
    finally:
        borrower.may_use_renewal_connection = before
