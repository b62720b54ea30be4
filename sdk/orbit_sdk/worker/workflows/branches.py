"""Lets one branch wait for the others to repeat the children of earlier attempts.

A branch derives a child's key from its arguments, so a changed child would look new, and run twice. A few keys are
therefore recorded, and a later attempt must reach them before a branch publishes a new child.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Callable

from orbit_sdk.worker.workflows import step_codec
from orbit_sdk.worker.workflows.journal import Journal
from orbit_sdk.worker.workflows.work import Call, Work

CATCH_UP_SECONDS = 10.0  # Branches catch up quickly, because they skip recorded steps.
_POLL_SECONDS = 0.01

# Records count against the limit on steps. A value such as the current time varies in every child, so a few suffice.
_RECORDS_PER_HANDLER = 4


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
    """Records the keys of a few children that branches publish, and tracks which of them are unreached."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self.unreached = {name for name in journal.done if step_codec.is_branch_child_name(name)}
        self._counts = Counter(journal.done[name] for name in self.unreached)  # by the child's handler

    def reach(self, key: str) -> bool:
        """Mark the child with this key as reached, and return whether it was recorded."""
        name = step_codec.branch_child_name(key)
        self.unreached.discard(name)
        return name in self._journal.done

    def record(self, key: str, handler: str) -> Work:
        name = step_codec.branch_child_name(key)
        if name not in self._journal.done and self._counts[handler] < _RECORDS_PER_HANDLER:
            self._counts[handler] += 1
            yield from self._journal.record_if_it_fits(name, handler)
