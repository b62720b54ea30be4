"""Keeps a cancelled coroutine's attempt from ending while its calls of `asyncio.to_thread` still run.

Cancelling does not stop such a call. This matters only if a resource key or a sequence forbids another task to run
beside it.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Future
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar
from typing import Any

from orbit_sdk.worker.databases.django_connections import ResettingExecutor
from orbit_sdk.worker.handling.context import Context

_running_calls: ContextVar[set[Future[Any]] | None] = ContextVar("orbit_thread_calls", default=None)


@asynccontextmanager
async def awaiting_thread_calls(context: Context) -> AsyncIterator[None]:
    excludes_others = context.task.exclusive or context.task.sequence_key is not None
    calls: set[Future[Any]] = set()
    try:
        with _running_calls.set(calls if excludes_others else None):
            yield
    finally:
        while context.cancelled and (unfinished := calls.copy()):
            # A lost lease cancels the coroutine once more. The calls' own errors have no one left to receive them.
            with suppress(asyncio.CancelledError):
                await asyncio.gather(*map(asyncio.wrap_future, unfinished), return_exceptions=True)


class TrackingExecutor(ResettingExecutor):
    """The event loops' default executor, which notes the attempt that makes each call."""

    def submit[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        future = super().submit(function, *args, **kwargs)
        calls = _running_calls.get()
        if calls is not None:
            calls.add(future)
            future.add_done_callback(calls.discard)
        return future
