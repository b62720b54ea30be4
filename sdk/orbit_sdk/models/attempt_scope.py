"""Keeps the values that apply to all the code that an attempt runs, including what it hands to thread pools.

*Atomic work* is an atomic task or step. A *recovery* follows the restore of a backup. A task may then repeat its
submissions, so they carry its fencing token as their restore token.
"""

import concurrent.futures
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from functools import cache, partial, wraps
from typing import Any, NamedTuple, Protocol

# A task that is accepted this long after a recovery gets no restore token. Otherwise one that always enqueues its own
# successor would pass it on for ever.
RESTORE_DOUBT_SECONDS = 7 * 86_400
# A recovery raises fencing tokens from small counters to its own time in microseconds, which has this many digits.
_RAISED_TOKEN_DIGITS = 16


class WriteGuard(Protocol):
    """Refuses what would escape the transaction of atomic work, by raising Fail."""

    connection: Any  # Django's, with that transaction

    def check_statement(self, connection: Any, sql: str) -> None: ...

    def check_direct_call(self, name: str) -> None: ...


class Scope(NamedTuple):
    restore_token: str | None = None
    write_guard: WriteGuard | None = None
    # In atomic work, takes a child task's key and submission, and keeps them until the commit. It returns None if the
    # work has ended.
    defer_child: Callable[[str, Any], Any] | None = None
    mask: Callable[[str], str] | None = None  # removes the arguments of a sensitive task from a text
    workflow_caller: Any = None  # derives the keys of a workflow's calls
    activate_tenant: Callable[[], AbstractContextManager[None]] | None = None  # around each call in a thread pool


_EMPTY = Scope()
_scope: ContextVar[Scope] = ContextVar("orbit_attempt_scope", default=_EMPTY)


def current() -> Scope:
    return _scope.get()


def begin(fencing_token: str, origin: str | None) -> None:
    """Give a new attempt an empty scope, with a restore token if the attempt follows a recovery.

    The reset is needed because its context may be a copy of another attempt's. `origin` identifies the task across
    restores, as `<digest>:<time of acceptance in seconds>`.
    """
    _scope.set(_EMPTY)
    follows_recovery = len(fencing_token) == _RAISED_TOKEN_DIGITS
    if not follows_recovery or origin is None:
        return
    accepted_at = int(origin.partition(":")[2])
    recovered_at = int(fencing_token) // 1_000_000
    if accepted_at <= recovered_at + RESTORE_DOUBT_SECONDS:
        _follow_into_thread_pools()
        _scope.set(Scope(restore_token=fencing_token))


@contextmanager
def entered(scope: Scope) -> Iterator[None]:
    _follow_into_thread_pools()
    if scope.write_guard is not None:
        _follow_into_threads()
    previous = _scope.set(scope)
    try:
        yield
    finally:
        _scope.reset(previous)


@cache
def _follow_into_thread_pools() -> None:
    """Patch `ThreadPoolExecutor.submit`, once, so that a function runs in the scope of the code that submitted it.

    Unlike asyncio and asgiref, a ThreadPoolExecutor does not pass context variables on, and it has no hook.
    """
    original: Callable[..., Future[Any]] = ThreadPoolExecutor.submit
    pickling_pool = concurrent.futures.InterpreterPoolExecutor  # It cannot pickle a wrapped function.

    @wraps(original)
    def submit(pool: ThreadPoolExecutor, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        scope = current()
        if scope is _EMPTY:
            return original(pool, function, *args, **kwargs)
        if not isinstance(pool, pickling_pool):
            function = entered(scope)(function)
            # The activation runs outside the scope. Inside, a pool that it uses would activate the tenant again.
            if scope.activate_tenant is not None:
                function = partial(_call_inside, scope.activate_tenant, function)
        with entered(_EMPTY):  # A thread that the pool starts here also serves other attempts.
            return original(pool, function, *args, **kwargs)

    ThreadPoolExecutor.submit = submit  # type: ignore[method-assign,assignment]


def _call_inside(
    manager: Callable[[], AbstractContextManager[None]], function: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    with manager():
        return function(*args, **kwargs)


@cache
def _follow_into_threads() -> None:
    """Make a thread that atomic work starts belong to that work until the work ends."""
    original = threading.Thread.start

    @wraps(original)
    def start(thread: threading.Thread) -> None:
        scope = current()
        if scope.write_guard is not None:
            # The other values are left out, because they would apply for as long as the thread runs.
            of_work = Scope(write_guard=scope.write_guard, defer_child=scope.defer_child)
            thread.run = entered(of_work)(thread.run)  # type: ignore[method-assign]
        original(thread)

    threading.Thread.start = start  # type: ignore[method-assign,assignment]
