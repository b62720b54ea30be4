"""Parses and validates the `debounce` member of a submitted task, and computes when such a task is due.

Calls with the same debounce key form a *debounce group*. Each one replaces the group's waiting task and restarts the
wait, until `max_wait_ms` after the first.
"""

from dataclasses import dataclass
from typing import NamedTuple

from tasks_app import limits
from tasks_app.instants import US_PER_MS
from tasks_app.wire.json_fields import Faults, Fields
from tasks_app.wire.printable import printable_fault


@dataclass(frozen=True, slots=True)
class Debounce:
    """The parsed member, not yet validated."""

    key: str
    wait_ms: int
    max_wait_ms: int | None = None


class OpenGroup(NamedTuple):
    """A debounce group whose newest task has never started, so that the next submit replaces it."""

    task_id: str
    began_at: int  # when the group's first task was accepted
    due_at: int  # when its newest task is due


def due_at(debounce: Debounce, now_us: int, group: OpenGroup | None) -> int:
    """Returns when a task that is accepted at `now_us` is due. `group` is None for the first task of a group."""
    after_wait = now_us + debounce.wait_ms * US_PER_MS
    if group is None or debounce.max_wait_ms is None:
        return after_wait
    latest = group.began_at + debounce.max_wait_ms * US_PER_MS
    # Tasks are claimed in the order of their due times, so the result may lie in the past. Suppose that a group was due
    # at 10:00, and still waits behind a backlog at 10:05. If each new call made it due now, it would go to the back of
    # the queue every time, and never run. But a call with a shorter `max_wait_ms` must not move it before 10:00 either.
    earliest = min(now_us, group.due_at)
    return max(earliest, min(after_wait, latest))


def read_debounce(task: Fields) -> Debounce | None:
    """Returns the member of a task object, if it has one. Raises for structural faults only."""
    fields = task.object("debounce", required=("key", "wait_ms"), optional=("max_wait_ms",))
    if fields is None:
        return None
    return Debounce(fields.required_string("key"), fields.required_integer("wait_ms"), fields.integer("max_wait_ms"))


def check_debounce(debounce: Debounce, faults: Faults) -> None:
    """Adds each invalid value to `faults`."""
    if reason := printable_fault(debounce.key, length_max=limits.NAME_LENGTH_MAX):
        faults.add("key", reason)
    faults.range("wait_ms", debounce.wait_ms, 1, limits.DEBOUNCE_WAIT_MS_MAX)
    # `max_wait_ms` must be at least `wait_ms`. If `wait_ms` is too large, that rule would only add a misleading fault.
    if debounce.wait_ms <= limits.DEBOUNCE_WAIT_MS_MAX:
        faults.range("max_wait_ms", debounce.max_wait_ms, max(debounce.wait_ms, 1), limits.HORIZON_MS_MAX)
