"""Identifies the asyncio tasks of a handler, for `steps.py` and `caught_exceptions.py`.

A *branch* is a thread or an asyncio task that a handler starts, and in which it can run steps concurrently.
"""

import asyncio


def current_task() -> asyncio.Task[object] | None:
    """Return the running asyncio task, or None if there is none."""
    try:
        return asyncio.current_task()
    except RuntimeError:  # This thread has no event loop.
        return None


def sibling_tasks() -> set[asyncio.Task[object]]:
    """Return the other asyncio tasks that run the same function as this one, as in `asyncio.gather` over a list."""
    own = current_task()
    if own is None:
        return set()
    return {task for task in asyncio.all_tasks() if task is not own and _code_of(task) is _code_of(own)}


def _code_of(task: asyncio.Task[object]) -> object:
    """Return the code that the task runs. If that is unknown, return the task, which matches no other."""
    return getattr(task.get_coro(), "cr_code", task)
