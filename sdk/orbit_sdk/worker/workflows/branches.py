"""Lets one branch wait for the others to repeat the calls and children of earlier attempts.

A branch derives a key from the arguments, so a changed call would look new, and run twice. A later attempt must
therefore reach the recorded calls before a branch makes a new one in their place.
"""

import asyncio
import time
from collections.abc import Callable

from orbit_sdk.contract.record_names import RecordKind, branch_child_name, kind_of
from orbit_sdk.worker.workflows.journal import Journal
from orbit_sdk.worker.workflows.work import Call, Work

CATCH_UP_SECONDS = 10.0  # Branches catch up quickly, because they skip recorded steps.
_POLL_SECONDS = 0.01


def catch_up(are_behind: Callable[[], bool], pause: Callable[[float], object]) -> Work:
    """Return whether the other branches caught up in time."""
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
    """Return the other asyncio tasks that run the same coroutine function as the current one."""
    own = current_task()
    if own is None:
        return set()
    return {task for task in asyncio.all_tasks() if task is not own and _code_of(task) is _code_of(own)}


def _code_of(task: asyncio.Task[object]) -> object:
    # A task whose code is unknown matches no other.
    return getattr(task.get_coro(), "cr_code", task)


class BranchChildren:
    """Tracks which of the children that release 2.0.0 has recorded for branches are unreached."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self.unreached = {name for name in journal.done if kind_of(name) is RecordKind.BRANCH_CHILD}

    def reach(self, key: str) -> bool:
        """Mark the child with this key as reached, and return whether it was recorded."""
        name = branch_child_name(key)
        self.unreached.discard(name)
        return name in self._journal.done
