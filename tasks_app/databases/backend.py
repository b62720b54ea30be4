"""The interface that each database engine's package implements (docs/internals/decisions/transactions.md).

Every method except `Upkeep.warnings` is abstract, so that an engine cannot silently inherit the behavior of another.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import cast

from django.db.backends.base.base import BaseDatabaseWrapper

from tasks_app.contract.notifications import Subscription
from tasks_app.databases.dialect import Dialect, Rows

ErrorCode = int | str  # an error number or an SQLSTATE


class Backend(ABC):
    """What an engine's `DatabaseWrapper` adds to Django's."""

    @property
    @abstractmethod
    def dialect(self) -> Dialect: ...

    @property
    @abstractmethod
    def upkeep(self) -> Upkeep: ...

    @property
    @abstractmethod
    def channel(self) -> Channel | None:
        """None if the engine has no notifications."""

    @property
    @abstractmethod
    def sends_batches(self) -> bool:
        """Whether a cursor accepts statements joined by semicolons, and `nextset` advances through their results."""

    @abstractmethod
    def writing(self, seconds: float) -> AbstractContextManager[None]:
        """Surrounds a transaction. Limits its lock waits to `seconds`, or to the default if that is shorter."""

    @abstractmethod
    def transaction_end_sql(self) -> str | None:
        """Returns a statement with which another connection waits for the current transaction to end.

        It is run if the response to COMMIT is lost. None means that locking reads wait for uncommitted inserts anyway.
        """

    @abstractmethod
    def long_statements(self) -> AbstractContextManager[None]:
        """Raises the timeouts of sessions opened inside, for commands that change or read whole tables."""


@dataclass(frozen=True, slots=True)
class Size:
    """The space that tables and their indexes take, including the free space inside them."""

    total_bytes: int
    outbox_bytes: int | None = None  # part of the total; None if no outbox was measured


class Upkeep(ABC):
    """Checks and maintains the database behind one connection."""

    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        self.connection = connection

    @abstractmethod
    def faults(self, *, before_migration: bool) -> list[str]:
        """Returns a message for each version, setting or table that would break a guarantee.

        `before_migration` leaves out the faults that `migrate` fixes.
        """

    def warnings(self) -> list[str]:
        """What the operator should fix in a migrated database, although Orbit can use it."""
        return []

    @abstractmethod
    def summary(self) -> str:
        """Describes the version and settings of a server without faults."""

    @abstractmethod
    def probe(self, run: Callable[[str], Rows]) -> None:
        """Raises a database error if the server is unreachable or refuses writes. Missing tables are no error.

        `run` executes a statement in a transaction, with retries, and returns its rows.
        """

    @abstractmethod
    def migration_lock(self, waiting: Callable[[], None]) -> AbstractContextManager[None]:
        """Lets one process migrate. Calls `waiting` once if another has the lock. Raises MigrationLockTimeout."""

    @abstractmethod
    def refresh_statistics(self, tables: Collection[str], rows_when_analyzed: dict[tuple[str, str], int]) -> None:
        """Updates the planner's statistics. The caller keeps `rows_when_analyzed` between calls, for the engine."""

    @abstractmethod
    def old_snapshots(self, before_us: int) -> dict[str, int]:
        """Describes what has kept dead rows from being removed since `before_us` or earlier, with its start time."""

    @abstractmethod
    def size(self) -> Size:
        """Measures Orbit's tables without reading them."""


class Channel(ABC):
    """Carries notifications between the processes that use one database."""

    @abstractmethod
    def notify(self, payload: str) -> None:
        """Notifies all listeners. Does nothing unless this thread has an open connection outside a transaction."""

    @abstractmethod
    def listening(self, incarnation: str) -> AbstractContextManager[Subscription | None]:
        """Makes a connection this node's listener, and closes it afterwards. Yields None behind a pooler."""

    @abstractmethod
    def echo_if_all_listen(self, payload: str, *, silence_seconds: int) -> int:
        """Sends `payload` as an echo, and returns the number of listeners.

        If a live node has no listener, this sends nothing and returns 0, so an echo shows that every node listens. A
        node is live unless it has stopped, or has had no heartbeat for `silence_seconds`.
        """


class Errors(ABC):
    """Interprets the errors of one engine. It needs no driver, and ignores the errors of other engines."""

    @property
    @abstractmethod
    def rolled_back_codes(self) -> Collection[ErrorCode]:
        """The codes of conflicts with another transaction, after which this one is rolled back and retried."""

    @property
    @abstractmethod
    def writes_refused_codes(self) -> Collection[ErrorCode]:
        """The codes with which a server that still responds refuses writes."""

    @abstractmethod
    def code(self, error: Exception) -> ErrorCode | None:
        """Returns the code from the server or the client library."""

    @abstractmethod
    def is_busy(self, error: Exception) -> bool:
        """Whether a lock on the whole database was not granted in time."""

    @abstractmethod
    def is_lost(self, error: Exception) -> bool:
        """Whether only a new connection can recover. This includes refused writes."""

    @abstractmethod
    def constraint(self, error: Exception) -> str | None:
        """Returns the name of the constraint behind an IntegrityError, as `transactions.violated` defines it."""


def backend_of(connection: BaseDatabaseWrapper) -> Backend:
    return cast("Backend", connection)
