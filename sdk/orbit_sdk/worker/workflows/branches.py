"""Tells a handler's own flow of control from its branches: the threads and asyncio tasks that it starts."""

import asyncio


def current_task() -> asyncio.Task[object] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:  # This thread has no event loop.
        return None


def sibling_tasks() -> set[asyncio.Task[object]]:
    """The other asyncio tasks that run the same function as this one, as in an `asyncio.gather` over a list."""
    if (own := current_task()) is None:
        return set()
    return {task for task in asyncio.all_tasks() if task is not own and _code_of(task) is _code_of(own)}


def _code_of(task: asyncio.Task[object]) -> object:
    return getattr(task.get_coro(), "cr_code", task)
