"""Interrupts what an async task awaits when it is canceled, so that a long call does not keep its slot.

Only a task that is safe to repeat is interrupted, because it must survive being stopped at any point. Nothing is
interrupted while *protected* work runs: undoing, or a once, atomic or synchronous step. Nor is code that has asked
whether it was canceled, and so stops by itself.
"""

import asyncio
import inspect
from collections import defaultdict
from collections.abc import Awaitable, Callable, Generator, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Self

from orbit_sdk.models import workflow_calls
from orbit_sdk.worker.outcomes import Cancelled
from orbit_sdk.worker.workflows.caller import Caller
from orbit_sdk.worker.workflows.cancellation import REQUESTED, Cancellation
from orbit_sdk.worker.workflows.work import CoroutineSteps

_POLL_SECONDS = 0.02  # between checks, from the cancel until the task ends


def interrupts_itself(ctx: Caller, reason: str, *, has_steps: bool) -> bool:
    """Whether these rules apply to a request to stop. Otherwise a coroutine handler is simply cancelled."""
    return reason == REQUESTED and (has_steps or ctx.task.repeatable)


class Interrupted(Cancelled, asyncio.CancelledError):
    """What an interrupted await raises. A workflow catches it as `Cancelled`, and libraries clean up as usual."""


class Interruption:
    """Belongs to one attempt. Only `request` may be called outside the event loop."""

    def __init__(self, cancellation: Cancellation, operations: CoroutineSteps) -> None:
        self._cancellation = cancellation
        self._operations = operations
        self._loop: asyncio.AbstractEventLoop | None = None
        self._handler: asyncio.Task[Any] | None = None
        self._in_steps: dict[asyncio.Task[Any] | None, int] = defaultdict(int)
        self._protected = 0
        self._interrupted: set[asyncio.Task[Any]] = set()
        self._undelivered: set[asyncio.Task[Any]] = set()

    async def watch[T](self, handler: Awaitable[T]) -> T:
        self._loop, self._handler = asyncio.get_running_loop(), asyncio.current_task()
        if self._cancellation.is_requested:
            self.request()
        try:
            result: T = await _Converting(handler, self._converted)
            return result
        finally:
            self._handler = None

    def request(self) -> None:
        if self._loop is not None and self._is_running():
            with suppress(RuntimeError):  # The task has just ended, and its loop is closed.
                self._loop.call_soon_threadsafe(self._interrupt)

    def _is_running(self) -> bool:
        # The step of a branch can outlive the handler.
        return self._handler is not None or self._operations.is_busy

    def _interrupt(self) -> None:
        if not self._is_running() or self._cancellation.has_noticed:
            return
        asyncio.get_running_loop().call_later(_POLL_SECONDS, self._interrupt)
        if self._protected:
            return
        tasks = [task for task in self._in_steps if task is not None]
        has_been_told = self._cancellation.has_refused or bool(self._interrupted)
        if self._handler is not None and not self._operations.is_busy and not has_been_told:
            tasks = [self._handler]
        for task in tasks:
            if task not in self._interrupted:
                self._interrupted.add(task)
                self._undelivered.add(task)
                task.cancel()

    def _converted(self, error: BaseException) -> BaseException:
        task = asyncio.current_task()
        if task is None or task not in self._undelivered or not isinstance(error, asyncio.CancelledError):
            return error
        self._undelivered.remove(task)
        self._cancellation.has_refused |= workflow_calls.current() is not None  # Its work is incomplete.
        task.uncancel()  # Otherwise a timeout or a TaskGroup in the undoing would count as canceled too.
        return Interrupted(REQUESTED)

    @contextmanager
    def protected(self) -> Iterator[None]:
        self._protected += 1
        try:
            yield
        finally:
            self._protected -= 1

    def step(self, function: Callable[..., object], *, is_protected: bool) -> Callable[..., object]:
        """Wrap the function of a step."""

        async def wait(result: Awaitable[object]) -> object:
            if is_protected:
                with self.protected():
                    return await result
            task = asyncio.current_task()
            self._in_steps[task] += 1
            try:
                return await _Converting(result, self._converted)
            finally:
                self._in_steps[task] -= 1
                if not self._in_steps[task]:
                    del self._in_steps[task]

        def call(*args: object, **kwargs: object) -> object:
            result = function(*args, **kwargs)
            return wait(result) if inspect.isawaitable(result) else result

        return call


class _Converting:
    """Awaits something, and converts each exception that asyncio throws into it. `Task.cancel()` has no such option."""

    def __init__(self, awaited: Awaitable[Any], convert: Callable[[BaseException], BaseException]) -> None:
        self._inner: Any = awaited if inspect.iscoroutine(awaited) else awaited.__await__()
        self._convert = convert

    def __await__(self) -> Generator[Any, None, Any]:
        return self  # type: ignore[return-value]  # It has a generator's methods.

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        return self._inner.send(None)

    def throw(self, error: BaseException) -> Any:
        return self._inner.throw(self._convert(error))

    def __getattr__(self, name: str) -> Any:
        # This gives `send` and `close`, and what the report of a hanging task needs to show its stack.
        return getattr(self._inner, name)
