"""Defines `Work`, a generator that lets blocking and async tasks share the code for workflows.

It does no I/O itself, but yields a `Call` or a future, which its driver passes to `perform` or `aperform`.
"""

import asyncio
import inspect
from collections.abc import Callable, Container, Coroutine, Generator, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

from orbit_sdk.client.driven import adrive


@dataclass(frozen=True, slots=True)
class Call:
    """In a coroutine, a call that `blocks` is moved to a thread."""

    function: Callable[..., Any]
    args: Sequence[Any] = ()
    kwargs: Mapping[str, Any] = field(default_factory=dict)
    blocks: bool = False


Work = Generator[Future[Any] | Call, Any, Any]
Admit = Callable[[], None]  # Work calls this before it begins something new. It raises Cancelled after a cancel.

_around: ContextVar[tuple[asyncio.Future[None], ...]] = ContextVar("orbit_operations", default=())


def perform(action: Future[Any] | Call) -> Any:
    if isinstance(action, Future):
        return action.result()
    return action.function(*action.args, **action.kwargs)


async def aperform(action: Future[Any] | Call) -> Any:
    if isinstance(action, Future):
        return await _acknowledged(action)
    if action.blocks:
        # Let the other branches start. Awaiting a thread that has already finished does not yield.
        await asyncio.sleep(0)
        return await asyncio.to_thread(action.function, *action.args)
    result = action.function(*action.args, **action.kwargs)
    return await result if inspect.isawaitable(result) else result


async def _acknowledged(future: Future[Any]) -> Any:
    """Wait for a report's acknowledgement even if the handler is cancelled, so that it knows what was recorded."""
    acknowledgement = asyncio.wrap_future(future)
    cancelled: asyncio.CancelledError | None = None
    while not acknowledgement.done():
        try:
            await asyncio.wait([acknowledgement])
        except asyncio.CancelledError as error:
            cancelled = error
    if cancelled is not None and acknowledgement.exception() is None:
        raise cancelled
    return acknowledgement.result()


class CoroutineSteps:
    """Tracks the steps and waits of an async handler, which may outlive it or never be awaited."""

    def __init__(self) -> None:
        self._created: list[Coroutine[Any, Any, Any]] = []
        self._running: dict[asyncio.Future[None], asyncio.Task[Any] | None] = {}

    @property
    def is_busy(self) -> bool:
        return bool(self._running)

    def track(self, work: Work) -> Coroutine[Any, Any, Any]:
        coroutine = self._run_tracked(work)
        self._created.append(coroutine)
        return coroutine

    async def _run_tracked(self, work: Work) -> Any:
        with self.running():
            return await adrive(work, aperform)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Keep the attempt from ending during the block."""
        finished = asyncio.get_running_loop().create_future()
        self._running[finished] = asyncio.current_task()
        try:
            with _around.set((*_around.get(), finished)):
                yield
        finally:
            del self._running[finished]
            finished.set_result(None)

    def around_caller(self) -> Sequence[asyncio.Future[None]]:
        """Return the ends of the operations that the caller is in, such as the step that has started its branch."""
        return _around.get()

    def outside(self, tasks: Container[object]) -> set[asyncio.Future[None]]:
        """Return the ends of the operations that run in other asyncio tasks than these."""
        return {finished for finished, task in self._running.items() if task not in tasks}

    async def wait_until_ended(self) -> bool:
        """Return False if a step was never awaited."""
        while self._running:
            await asyncio.wait(list(self._running))
        never_awaited = [
            coroutine for coroutine in self._created if inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED
        ]
        for coroutine in never_awaited:
            coroutine.close()
        return not never_awaited
