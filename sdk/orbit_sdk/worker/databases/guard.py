"""Makes Django's connections in a worker or relay recover from a failover (docs/internals/decisions/transactions.md).

The guard closes a useless session. It also *drains* the session's pool, which here means that the pool replaces all its
sessions. There are three ways to detect a useless session:

 1. A call of the driver raises an error that shows it.
 2. A call does not return, and is cut by a watchdog thread. Own statements have a time limit. A task's statement may be
    slow on purpose, so it is cut only if the server's machine stops acknowledging packets.
 3. A *check* fails. That is a query, before a task's first one, which asks whether the session is read-only.

The guard also marks such errors with a `Failure`, by which `outages.py` tells an outage from a task's own error.
"""

import math
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from functools import cache, partial
from importlib import import_module
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from orbit_sdk.contract.watchdog import Request
lazy from orbit_sdk.worker.databases import drivers, pools, releasing
lazy from orbit_sdk.worker.databases.drivers import watchdog
lazy from orbit_sdk.worker.reporting.events import logger

RESPONSE_SECONDS = 12  # for a connect, a check, or one of Orbit's own statements
# The limit doubles after each cut in a row, so that a slow statement can finish, and few pile up behind a lock.
DOUBLINGS_MAX = 4
CHECK_SECONDS = 3.0  # how long a session counts as working after its check
# How long a task waits for a connection. Outlasting the lease or a shutdown could leave its outcome unknown.
TASK_WAIT_SECONDS = 25.0
RECONNECT_SECONDS = 0.5
POOL_WAIT_SHARE = 0.25  # of a task's timeout, after which an exhausted pool grows
MAIN_ALIAS = "default"  # Any other database may be a replica, or one that tasks can do without.

_is_own: ContextVar[bool] = ContextVar("orbit_own_statements", default=False)
# Tells whether the running task was cancelled. Outside `waiting_for_database` it is None, and no connect waits.
_is_cancelled: ContextVar[Callable[[], bool] | None] = ContextVar("orbit_task_is_cancelled", default=None)
_task_seconds: ContextVar[float] = ContextVar("orbit_task_seconds", default=math.inf)  # the running task's timeout
_checked_at: WeakKeyDictionary[Any, float] = WeakKeyDictionary()  # when each session last passed a check, or connected
# By alias: when a connection last failed, when a write was last refused, and the result of `empty_pool`.
_failed_at: dict[str, float] = {}
_write_refused_at: dict[str, float] = {}
_empty_pools: dict[str, Any] = {}


class Failure(NamedTuple):
    """Marks a driver's error that concerns the connection, and not one statement."""

    alias: str
    has_waited: bool = False  # whether the caller has already waited for a connection in vain


def guard_connections() -> None:
    connections = import_module("django.db").connections
    guard_new_connections(connections)
    for connection in connections.all(initialized_only=True):
        guard_of(connection)  # This installs the guard.


@cache
def guard_new_connections(connections: Any) -> None:
    create = connections.create_connection

    def create_connection(alias: str) -> Any:
        connection = create(alias)
        guard_of(connection)
        return connection

    connections.create_connection = create_connection


def guard_of(connection: Any) -> Guard | None:
    """Return a connection's guard, which the first call installs. SQLite and the server's own backends get None."""
    if not drivers.needs_guard(connection):
        return None
    installed = connection.wrap_database_errors
    return installed if isinstance(installed, Guard) else Guard(connection)


@contextmanager
def own_statements() -> Iterator[None]:
    """Limit the time of each statement in the block, on guarded connections. Afterwards, close the useless ones.

    A transaction that was open before belongs to a task, so its statements have no limit.
    """
    if _is_own.get() or any(guard.is_in_transaction for guard in _guards()):
        yield
        return
    try:
        with _is_own.set(True):
            yield
    finally:
        for guard in _guards():
            guard.end_work()


def project_statements() -> AbstractContextManager[object]:
    """Inside `own_statements`, treat a block's statements as the project's again, without a time limit."""
    return _is_own.set(False)


@contextmanager
def sparing_first_check() -> Iterator[None]:
    """Postpone the check of a task's first query until after this block.

    Otherwise the block's statements would use up that check, and the session can still die after them.
    """
    already_served = [guard for guard in _guards() if guard.has_served_task]
    try:
        yield
    finally:
        for guard in _guards():
            guard.has_served_task = guard in already_served


@contextmanager
def waiting_for_database(is_cancelled: Callable[[], bool], timeout_ms: int | None = None) -> Iterator[None]:
    """Let the task in the block wait for a connection to the main database, instead of failing at once."""
    outer, outer_seconds = _is_cancelled.get(), _task_seconds.get()
    _is_cancelled.set(is_cancelled)
    _task_seconds.set(math.inf if timeout_ms is None else timeout_ms / 1000)
    try:
        yield
    finally:
        _is_cancelled.set(outer)  # An abandoned coroutine ends in another context, which would refuse a reset token.
        _task_seconds.set(outer_seconds)


def last_failure(alias: str) -> float:
    return _failed_at.get(alias, -math.inf)


def has_refused_writes(alias: str) -> bool:
    """Whether the database has ever refused a write in this process, which shows that the project writes to it."""
    return alias in _write_refused_at


def empty_pool(alias: str) -> Any:
    """Return the database's pool if its last request timed out although none of its sessions was in use."""
    pool = _empty_pools.get(alias)
    return None if pool is None or pool.closed else pool


def failure_behind(error: BaseException) -> Failure | None:
    """Return the guard's mark on Django's error. A task's own exception has none, because failing was its decision."""
    return getattr(error.__cause__, "orbit_failure", None)


def _guards() -> list[Guard]:
    known = sys.modules["django.db"].connections.all(initialized_only=True)
    wrappers = [connection.wrap_database_errors for connection in known]
    return [wrapper for wrapper in wrappers if isinstance(wrapper, Guard)]


class Guard:
    """Installs itself on one connection object, because the class belongs to the project's backend.

    It also takes the place of `wrap_database_errors`, which Django enters for each call of the driver.
    """

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._wrap_database_errors = connection.wrap_database_errors
        self._requests: list[Request] = []  # the running calls of the driver, which can be nested
        self._useless_session: Any = None  # It is closed at the next opportunity outside an atomic block.
        self._is_check_due = False  # True after a task: the next statement, even an own one, gets a check.
        # False while the task's first query still needs a check. It gets one even if an own statement has just had one
        # and so has cleared `_is_check_due`.
        self.has_served_task = connection.connection is not None
        self._was_cut = False  # since the last `end_work`
        self._doublings = 0
        # False while the session has run only own statements. It then has its original settings, and may stay open.
        self.is_used_by_project = True
        self._install()

    def _install(self) -> None:
        connection = self._connection
        connection.wrap_database_errors = self
        # `_note_use` gets the earlier wrapper, if other code has put one on this very object.
        connection.ensure_connection = partial(self._note_use, vars(connection).get("ensure_connection"))
        for name, wrapper in (
            ("get_connection_params", self._with_connect_timeout),
            ("get_new_connection", self._connect),
            ("close_if_health_check_failed", self._before_use),
            ("init_connection_state", self._call_limited),
            ("is_usable", self._call_limited),
        ):
            setattr(connection, name, partial(wrapper, getattr(connection, name)))

    @property
    def is_in_transaction(self) -> bool:
        connection = self._connection
        return bool(connection.in_atomic_block or (connection.connection is not None and not connection.autocommit))

    def between_tasks(self) -> None:
        """Close a useless session, and make both the next statement and the next task's first query get a check."""
        self.end_work()
        self._is_check_due = True
        self.has_served_task = False

    def end_work(self) -> None:
        """Close a useless session after a task or a block of own statements."""
        if self._was_cut:
            self._doublings = min(self._doublings + 1, DOUBLINGS_MAX)
        else:
            self._doublings = 0
        self._was_cut = False
        if not self._connection.in_atomic_block:
            # If a MySQL session dies just after a COMMIT, Django cannot restore autocommit, and it would count as a
            # task's transaction from then on.
            if self.is_in_transaction and self._connection.errors_occurred:
                self._useless_session = self._connection.connection
            self._close_if_useless()

    # -- Calls of the driver

    def __enter__(self) -> None:
        seconds_max = RESPONSE_SECONDS * 2**self._doublings if _is_own.get() else None
        request = Request(drivers.descriptor_of(self._connection.connection), seconds_max)
        watchdog.watch(request)
        self._requests.append(request)

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        session = self._connection.connection
        self._end_request(self._requests.pop(), session)
        if error is not None and isinstance(error, self._connection.Database.Error):
            refuses_writes = drivers.refuses_writes(error)
            if refuses_writes:
                _write_refused_at[self._connection.alias] = time.monotonic()
            if refuses_writes or drivers.is_closed(session):
                vars(error).setdefault("orbit_failure", Failure(self._connection.alias))
                self._mark_useless(session)
        self._wrap_database_errors.__exit__(kind, error, traceback)

    def __call__(self, function: Callable[..., object]) -> Callable[..., object]:
        # Django also uses `wrap_database_errors` as a decorator.
        def call(*args: object, **kwargs: object) -> object:
            with self:
                return function(*args, **kwargs)

        return call

    def _call_limited(self, method: Callable[[], object]) -> object:
        """Call a method of the connection, and cut it after RESPONSE_SECONDS."""
        with self._limited(self._connection.connection):
            return method()

    @contextmanager
    def _limited(self, session: Any) -> Iterator[None]:
        request = Request(drivers.descriptor_of(session), RESPONSE_SECONDS)
        watchdog.watch(request)
        try:
            yield
        finally:
            self._end_request(request, session)

    def _end_request(self, request: Request, session: Any) -> None:
        watchdog.forget(request)
        if request.was_cut:
            self._was_cut = True
            self._mark_useless(session)
            logger.warning("the database %r did not respond, so its connection is replaced", self._connection.alias)

    # -- New sessions

    def _with_connect_timeout(self, get_params: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        is_in_environment = self._connection.vendor == "postgresql" and "PGCONNECT_TIMEOUT" in os.environ
        if is_in_environment:
            return get_params()
        return {"connect_timeout": RESPONSE_SECONDS, **get_params()}

    def _connect(self, connect: Callable[[dict[str, Any]], Any], conn_params: dict[str, Any]) -> Any:
        session = None
        if (releaser := releasing.current_releaser()) is not None:
            session = releaser.reusable_session(self._connection.alias, conn_params, self._works)
        if session is None:
            session = self._connect_with_waiting(connect, conn_params)
        if self._pool is not None:
            pools.note_user(self._connection)
            _empty_pools.pop(self._connection.alias, None)
        self._is_check_due = False
        # A session that a task has just opened needs no check before the task's first query.
        is_for_task = not _is_own.get()
        self.is_used_by_project = self.has_served_task = is_for_task
        has_keepalive_options = any(name.startswith("keepalives") for name in conn_params)
        descriptor = drivers.descriptor_of(session)
        if not has_keepalive_options:
            drivers.enable_keepalive(descriptor)
        drivers.close_at_exec(descriptor)
        return session

    def _connect_with_waiting(self, connect: Callable[[dict[str, Any]], Any], conn_params: dict[str, Any]) -> Any:
        """Connect. A task that may wait retries while the database is unreachable or read-only."""
        waits_until = time.monotonic() + TASK_WAIT_SECONDS
        while True:
            try:
                session = self._working_session(partial(connect, conn_params))
            except self._connection.Database.OperationalError as error:
                _failed_at[self._connection.alias] = time.monotonic()
                if not self._may_wait(waits_until) and not self._may_wait_for_pool():
                    self._mark_failed_connect(error, waits_until)
                    raise
            else:
                if not self._may_wait(waits_until) or not self._is_still_read_only(session):
                    return session
                session.close()
            time.sleep(RECONNECT_SECONDS)

    def _mark_failed_connect(self, error: Exception, waits_until: float) -> None:
        """Mark the error with a `Failure`. A connect that fails after waiting proves an outage.

        A pool's wait does not count if any of its sessions is in use, because it may just be exhausted.
        """
        pool = self._pool
        if pool is None:
            has_waited = time.monotonic() >= waits_until
        elif pools.is_in_use(pool):
            has_waited = False
        else:
            has_waited = True
            _empty_pools[self._connection.alias] = pool
        vars(error)["orbit_failure"] = Failure(self._connection.alias, has_waited)

    def _may_wait(self, until: float) -> bool:
        """Whether the caller is a task that may keep waiting for the main database. A pool has waited already."""
        if _is_own.get() or self._connection.alias != MAIN_ALIAS or self._pool is not None:
            return False
        is_cancelled = _is_cancelled.get()
        return is_cancelled is not None and not is_cancelled() and time.monotonic() < until

    def _may_wait_for_pool(self) -> bool:
        """Whether the caller is a task that only has to wait until another one returns its session."""
        pool, is_cancelled = self._pool, _is_cancelled.get()
        if pool is None or is_cancelled is None or _is_own.get():
            return False
        return not is_cancelled() and pools.is_in_use(pool)

    def _is_still_read_only(self, session: Any) -> bool:
        """Whether a new session is read-only. It is asked only if the database has recently refused a write."""
        if time.monotonic() - _write_refused_at.get(self._connection.alias, -math.inf) >= TASK_WAIT_SECONDS:
            return False
        with self._limited(session):
            is_read_only = drivers.is_read_only(session, self._connection.vendor)
            session.rollback()  # Django has yet to turn on autocommit.
        return is_read_only

    def _working_session(self, connect: Callable[[], Any]) -> Any:
        """Connect once. A session from a pool may be old, so it is checked, and replaced if it is useless."""
        pool = self._pool
        if pool is None:
            session = connect()
            _checked_at[session] = time.monotonic()
            return session
        pools.limit_health_check(pool, RESPONSE_SECONDS)
        with pools.growing_after(pool, min(pool.timeout / 2, _task_seconds.get() * POOL_WAIT_SHARE)):
            session = connect()
        if _is_own.get() and not self._is_check_due:  # A background job needs no check: it retries after an error.
            return session
        # If even a freshly drained pool gives a read-only session, replacing more would not help, and tasks can read.
        accepts_read_only = pools.seconds_since_drain(pool) < CHECK_SECONDS
        for _ in range(pool.max_size):  # At worst, every session in the pool is useless.
            # A session without autocommit is not checked, because the check's query would begin a transaction.
            if not session.autocommit or self._works(session, accepts_read_only=accepts_read_only):
                break
            self._mark_useless(session)
            session.close()
            pool.putconn(session)
            session = connect()
        return session

    @property
    def _pool(self) -> Any:
        return pools.pool_of(self._connection)

    # -- Old sessions

    def _note_use(self, earlier_wrapper: Callable[[], None] | None) -> None:
        """Wrap `ensure_connection`, which precedes each use of the session."""
        if not _is_own.get():
            self.is_used_by_project = True
        if self._connection.connection is None and (releaser := releasing.current_releaser()) is not None:
            with releaser.connecting(self._connection, _is_own.get):
                self._ensure_connection(earlier_wrapper)
        else:
            self._ensure_connection(earlier_wrapper)

    def _ensure_connection(self, earlier_wrapper: Callable[[], None] | None) -> None:
        if earlier_wrapper is not None:
            earlier_wrapper()
        else:  # The class's method is looked up each time, because test runners replace it to forbid queries.
            type(self._connection).ensure_connection(self._connection)

    def _before_use(self, check_health: Callable[[], None]) -> None:
        """Check the session if that is due. Django calls this before each cursor."""
        session = self._connection.connection
        is_due = self._is_check_due
        self._is_check_due = False
        is_first_query_of_task = not self.has_served_task and not _is_own.get()
        if is_first_query_of_task:
            is_due = True
            self.has_served_task = True
        if is_due and session is not None and not self.is_in_transaction and not self._works(session):
            self._mark_useless(session)
            self._close_if_useless()
        check_health()

    def _works(self, session: Any, *, accepts_read_only: bool = False) -> bool:
        """Check the session, unless it has just passed a check and its socket shows no sign of having been closed."""
        is_recent = time.monotonic() - _checked_at.get(session, -math.inf) < CHECK_SECONDS
        if is_recent and not drivers.may_be_closed(drivers.descriptor_of(session)):
            return True
        try:
            with self._limited(session):
                is_read_only = drivers.is_read_only(session, self._connection.vendor)
        except self._connection.Database.Error as error:
            logger.info("a connection to the database %r is replaced: %s", self._connection.alias, error)
            return False
        _checked_at[session] = time.monotonic()
        self._connection.health_check_done = True  # Django need not run its own check as well.
        must_write = self._connection.alias == MAIN_ALIAS and not accepts_read_only
        return not (is_read_only and must_write)

    def _mark_useless(self, session: Any) -> None:
        """Mark the session for closing, and drain its pool, whose other sessions may have failed too."""
        _failed_at[self._connection.alias] = time.monotonic()
        if session is not self._useless_session:
            self._useless_session = session
            pool = self._pool
            if pool is not None and pools.seconds_since_drain(pool) >= CHECK_SECONDS:
                pools.drain(pool)

    def _close_if_useless(self) -> None:
        session, self._useless_session = self._useless_session, None
        if session is not None and session is self._connection.connection:
            if self._pool is not None:
                session.close()  # Otherwise the pool would hand it out again.
            self._connection.close()
