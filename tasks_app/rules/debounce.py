"""Computes when a debounced task is due.

Each call replaces its debounce group's waiting task and restarts the wait, until `max_wait_ms` after the first.
"""

from typing import NamedTuple

from tasks_app.contract.task_fields import Debounce as Debounce
from tasks_app.instants import US_PER_MS


class OpenGroup(NamedTuple):
    """A debounce group whose newest task has never started, so that the next submit replaces it."""

    task_id: str
    began_at: int
    due_at: int


def due_at(debounce: Debounce, now_us: int, group: OpenGroup | None) -> int:
    after_wait = now_us + debounce.wait_ms * US_PER_MS
    if group is None or debounce.max_wait_ms is None:
        return after_wait
    latest = group.began_at + debounce.max_wait_ms * US_PER_MS
    # The result may lie in the past. If each call made an overdue group due now, it would go to the back of the queue
    # every time, and never run. But a call with a shorter `max_wait_ms` must not make it due earlier either.
    earliest = min(now_us, group.due_at)
    return max(earliest, min(after_wait, latest))
