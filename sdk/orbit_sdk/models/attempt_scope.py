"""Holds what applies to all the code that an attempt runs, including the functions that it hands to thread pools."""

import concurrent.futures
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache, wraps
from typing import Any, NamedTuple

# Without a limit, a task that always enqueues its own successor would pass the token on for ever.
RESTORE_DOUBT_SECONDS = 7 * 86_400
_RAISED_TOKEN_DIGITS = 16  # `orbit_recover` raises fencing tokens to its own time, in microseconds.


class Scope(NamedTuple):
    restore_token: str | None = None  # for submissions, if the task may have made them before a restore
    write_guard: Callable[[Any, str], None] | None = None  # in atomic work, gets each connection and statement
    mask: Callable[[str], str] | None = None  # removes the arguments of a sensitive task from a text


_EMPTY = Scope()
_scope: ContextVar[Scope] = ContextVar("orbit_attempt_scope", default=_EMPTY)


def current() -> Scope:
    return _scope.get()


def begin(fencing_token: str, origin: str | None) -> None:
    """Call this in the attempt's own context, which may be a copy of that of the attempt that woke the worker."""
    _scope.set(_EMPTY)
    if len(fencing_token) != _RAISED_TOKEN_DIGITS or origin is None:
        return
    accepted_at, recovered_at = int(origin.partition(":")[2]), int(fencing_token) // 1_000_000
    if accepted_at <= recovered_at + RESTORE_DOUBT_SECONDS:
        _follow_into_thread_pools()
        _scope.set(Scope(restore_token=fencing_token))


@contextmanager
def entered(scope: Scope) -> Iterator[None]:
    _follow_into_thread_pools()
    previous = _scope.set(scope)
    try:
        yield
    finally:
        _scope.reset(previous)


@cache
def _follow_into_thread_pools() -> None:
    """Unlike asyncio and asgiref, a ThreadPoolExecutor does not pass context variables on, and it has no hook."""
    original: Callable[..., Future[Any]] = ThreadPoolExecutor.submit
    pickling_pool = getattr(concurrent.futures, "InterpreterPoolExecutor", ())  # a subclass since Python 3.14

    @wraps(original)
    def submit(pool: ThreadPoolExecutor, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        scope = current()
        if scope is not _EMPTY and not isinstance(pool, pickling_pool):
            function = entered(scope)(function)
        return original(pool, function, *args, **kwargs)

    ThreadPoolExecutor.submit = submit  # type: ignore[method-assign,assignment]
