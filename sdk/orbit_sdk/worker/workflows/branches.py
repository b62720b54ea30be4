"""Identifies the asyncio tasks of a handler, and lets one branch wait for the others."""

import asyncio
import time
from collections.abc import Callable

from orbit_sdk.worker.workflows.work import Call, Work

CATCH_UP_SECONDS = 10.0  # Branches catch up quickly, because they skip recorded steps.
_POLL_SECONDS = 0.01


def catch_up(are_behind: Callable[[], bool], pause: Callable[[float], object]) -> Work:
    """Wait until the other branches have repeated the calls of earlier attempts, and return whether they did.

    Until then, a child that seems new may be an earlier one with other arguments, and would run twice.
    """
    give_up_at = time.monotonic() + CATCH_UP_SECONDS
    while are_behind():
        if time.monotonic() >= give_up_at:
            return False
        yield Call(pause, (_POLL_SECONDS,))
    return True


def current_task() -> asyncio.Task[object] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:  # This thread has no event loop.
        return None


def sibling_tasks() -> set[asyncio.Task[object]]:
    """Return the other asyncio tasks that run the same function as this one."""
    own = current_task()
    if own is None:
        return set()
    return {task for task in asyncio.all_tasks() if task is not own and _code_of(task) is _code_of(own)}


def _code_of(task: asyncio.Task[object]) -> object:
    # A task whose code is unknown matches no other.
    return getattr(task.get_coro(), "cr_code", task)
