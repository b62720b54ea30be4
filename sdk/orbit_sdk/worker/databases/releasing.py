"""Releases the sessions of an async task while it awaits, so that many such tasks need few connections.

An async task's queries all run in one thread. After each call there, the thread *rests*: it waits a moment for the next
call, and otherwise closes the sessions that the task does not need. Django connects again at the next query.

Without a pool, a burst of tasks would still connect all at once. So a task first waits for one of a few *turns*.
"""

import os
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, Future
from contextlib import contextmanager, suppress
from importlib import import_module
from typing import Any

from orbit_sdk.worker.databases import drivers, persistent, pools
from orbit_sdk.worker.databases.session_state import SessionWatch
from orbit_sdk.worker.reporting.observers import errors_printed

TURNS = 10  # for each database; the default concurrency, so that such a worker never waits
# A session that stays busy for this long no longer counts, because its task may be waiting for one that has no turn.
TURN_SECONDS = 1.0
# If connecting is slow, the process or the database is overloaded, and more sessions would make that worse. So a turn
# also lasts this many times as long as its connect took, up to a limit.
CONNECTS_PER_TURN = 30
SLOW_TURN_SECONDS_MAX = 15.0
SHARE_SECONDS = 0.25  # While others wait, a task gives up its session after this time, even between two quick calls.
# A rest lets a series of queries use one session. While others wait, it ends after one step.
REST_STEP_SECONDS = 0.02
REST_STEPS = 5


class Turns:
    """Limits the sessions that async tasks have open to one database."""

    def __init__(self) -> None:
        self._line = threading.Lock()  # Only the thread that has it waits for a turn, and the others queue for it.
        self._changed = threading.Condition()
        self._ends_at: dict[object, float] = {}  # by connection

    @property
    def are_awaited(self) -> bool:
        return self._line.locked()

    def wait(self, connection: object) -> None:
        with self._line, self._changed:
            while True:
                now = time.monotonic()
                self._ends_at = {holder: at for holder, at in self._ends_at.items() if at > now}
                if len(self._ends_at) < TURNS:
                    break
                self._changed.wait(min(self._ends_at.values()) - now)
            self._ends_at[connection] = now + SLOW_TURN_SECONDS_MAX  # until `note_connect`

    def note_connect(self, connection: object, seconds: float) -> None:
        turn_seconds = max(TURN_SECONDS, min(seconds * CONNECTS_PER_TURN, SLOW_TURN_SECONDS_MAX))
        with self._changed:
            if connection in self._ends_at:
                self._ends_at[connection] = time.monotonic() + turn_seconds
                self._changed.notify()

    def give_back(self, connection: object) -> None:
        with self._changed:
            self._ends_at.pop(connection, None)
            self._changed.notify()


_turns: defaultdict[str, Turns] = defaultdict(Turns)  # by alias
_thread = threading.local()


def _forget_parent() -> None:
    _turns.clear()
    vars(_thread).clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_parent)


def current_releaser() -> Releaser | None:
    releaser: Releaser | None = getattr(_thread, "releaser", None)
    return releaser


@contextmanager
def releasing() -> Iterator[Releaser]:
    releaser = Releaser()
    releaser.begin()
    try:
        yield releaser
    finally:
        releaser.end()


class Releaser:
    """Serves one attempt. Only `rest_after_calls` and `stop_resting` are called outside the thread of the queries."""

    def __init__(self) -> None:
        self._watches: dict[str, SessionWatch] = {}  # by alias
        self._opened_at: dict[str, float] = {}
        self._has_next_call = threading.Event()  # the one that ends the latest rest
        self._may_rest = True
        self._params: dict[str, dict[str, Any]] = {}  # those with which each session was opened
        self._reused: persistent.IdleSession | None = None

    def begin(self) -> None:
        """Close an earlier task's sessions. Their state is unknown, and must not vanish in the middle of this task."""
        _thread.releaser = self
        for connection in import_module("django.db").connections.all(initialized_only=True):
            if drivers.needs_guard(connection) and not connection.in_atomic_block:
                _close(connection)

    def end(self) -> None:
        """Release what is not needed. The reset after the task deals with the rest."""
        _thread.releaser = None
        self.release()
        for watch in list(self._watches.values()):
            self._unwatch(watch.connection)

    @contextmanager
    def connecting(self, connection: Any, is_own_statement: Callable[[], bool]) -> Iterator[None]:
        """Surround the opening of a session. What that sets up is no state, because each new session gets it too."""
        self._unwatch(connection)
        turns = _turns[connection.alias]
        if pools.pool_of(connection) is None:
            turns.wait(connection)
        started_at = time.monotonic()
        try:
            yield
        except BaseException:
            turns.give_back(connection)
            raise
        turns.note_connect(connection, time.monotonic() - started_at)
        self._watches[connection.alias] = SessionWatch(connection, is_own_statement)
        self._opened_at[connection.alias] = time.monotonic()
        if self._reused is not None:
            connection.close_at = self._reused.close_at  # Django took the session for a new one.

    def reusable_session(self, alias: str, params: dict[str, Any], works: Callable[[Any], bool]) -> Any:
        """Inside `connecting`, return a working session that a task has released, or None."""
        self._params[alias] = params
        self._reused = persistent.take(alias, params, works)
        return None if self._reused is None else self._reused.session

    def rest_after_calls(self, submit: Callable[..., object]) -> None:
        """End the current rest, and queue another with an executor's `submit`."""
        earlier, self._has_next_call = self._has_next_call, threading.Event()
        earlier.set()
        if self._may_rest:
            with suppress(RuntimeError):  # The task has just ended, and its executor with it.
                submit(self._rest, self._has_next_call)

    def stop_resting(self) -> None:
        """Call this when the coroutine ends, so that no rest delays the task's outcome."""
        self._may_rest = False
        self._has_next_call.set()

    def release(self) -> None:
        """Give up the sessions that the task does not need."""
        for connection in self._spare_connections():
            persistent.put(connection, self._params[connection.alias], count_max=TURNS)
            _close(connection)
            self._unwatch(connection)

    def _rest(self, has_next_call: threading.Event) -> None:
        spare = self._spare_connections()
        if not spare:
            return
        opened_at = min(self._opened_at[connection.alias] for connection in spare)
        has_had_share = time.monotonic() - opened_at >= SHARE_SECONDS
        must_yield = any(map(_is_pool_awaited, spare)) or (has_had_share and any(map(_is_awaited, spare)))
        if not must_yield:
            for _ in range(REST_STEPS):
                if has_next_call.wait(REST_STEP_SECONDS):
                    return
                if any(map(_is_awaited, spare)):
                    break
        self.release()

    def _spare_connections(self) -> list[Any]:
        """Return the connections that can be closed. The others give back their turns, as they may await for long."""
        spare = []
        for alias, watch in self._watches.items():
            if watch.is_needed:
                _turns[alias].give_back(watch.connection)
            else:
                spare.append(watch.connection)
        return spare

    def _unwatch(self, connection: Any) -> None:
        watch = self._watches.pop(connection.alias, None)
        if watch is not None:
            watch.stop()
            _turns[connection.alias].give_back(watch.connection)


class ReleasingExecutor(Executor):
    """Makes the single thread of `executor` rest after each call."""

    def __init__(self, executor: Executor, releaser: Releaser) -> None:
        self._submit = executor.submit
        self._releaser = releaser

    def submit[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        future = self._submit(function, *args, **kwargs)
        self._releaser.rest_after_calls(self._submit)
        return future


def _is_awaited(connection: Any) -> bool:
    return _turns[connection.alias].are_awaited or _is_pool_awaited(connection)


def _is_pool_awaited(connection: Any) -> bool:
    pool = pools.pool_of(connection)
    return pool is not None and pools.waiting_count(pool) > 0


def _close(connection: Any) -> None:
    with errors_printed(f"closing the database connection {connection.alias!r}"):
        connection.close()
