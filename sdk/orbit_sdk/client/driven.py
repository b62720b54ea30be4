"""Runs a generator that yields its I/O, so that one piece of code serves both blocking and async callers."""

from collections.abc import Awaitable, Callable, Generator
from typing import Any, cast


async def adrive[S, T](work: Generator[S, Any, T], perform: Callable[[S], Awaitable[Any]]) -> T:
    """Runs `work` to its end. `perform` executes each step; its result, or its exception, is sent back into `work`."""
    resume: Callable[[Any], S] = work.send
    value: Any = None
    while True:
        try:
            step = resume(value)
        except StopIteration as end:
            return cast(T, end.value)
        finally:
            value = None  # An exception would form a cycle with this frame, and keep the caller's variables alive.
        try:
            resume, value = work.send, await perform(step)
        except BaseException as error:
            resume, value = work.throw, error


def drive[S, T](work: Generator[S, Any, T], perform: Callable[[S], Any]) -> T:
    """Like `adrive`, for a `perform` that blocks."""

    async def blocking(step: S) -> Any:
        return perform(step)

    try:
        adrive(work, blocking).send(None)  # it never suspends, so one `send` runs it to its end
    except StopIteration as end:
        return cast(T, end.value)
    raise AssertionError("a coroutine that awaits nothing was suspended")
