"""Applies the cancel of a tree to the children that arrive after it.

A running task can still submit children after it was asked to stop. So can a lost attempt that commits atomic work,
even after its task has ended. One of such a task's events therefore gets a *tree mark*, which cancels a new child.
"""

import json
from collections.abc import Iterator, Sequence
from typing import Any, Final

from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.cancels.standing_cancels import Criteria, StandingCancel
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records.rows import TaskRow
from tasks_app.domain.queries.tree_links import in_batches
from tasks_app.models import Attempt, Event
from tasks_app.states import FINAL_STATES, AttemptState, EventType

TREE_MARK: Final = "tree"  # a key in the event's data
_CANCEL_EVENTS: Final = (EventType.CANCEL_REQUESTED, EventType.CANCELED, EventType.UNKNOWN)


def cancel_of_late_child(parent: TaskRow) -> StandingCancel | None:
    """Returns the cancel that covers a new child of this locked task, if its tree was canceled."""
    if parent.cancel_requested_at is None and parent.state not in FINAL_STATES:
        return None
    for data in _data_of(parent, _CANCEL_EVENTS):
        if TREE_MARK in data:  # Like a standing cancel, this applies on arrival.
            return StandingCancel(0, Criteria(), SYSTEM, data.get("reason"))
    return None


def add_tree_mark(ledger: Ledger, row: TaskRow, reason: str | None = None) -> None:
    """Marks a task that has ended, or was asked to stop, without a mark. An earlier cancel's reason is kept."""
    if cancel_of_late_child(row) is None:
        earlier = next(_data_of(row, (EventType.CANCEL_REQUESTED, EventType.CANCELED)), {})
        data = {"reason": reason} if reason else {}
        ledger.note(row, event=EventType.CANCEL_REQUESTED, data=data | earlier | {TREE_MARK: True})


def with_lost_attempt(task_ids: Sequence[str]) -> set[str]:
    lost: set[str] = set()
    for batch in in_batches(task_ids):
        lost.update(
            Attempt.objects.filter(task_id__in=batch, state=AttemptState.LOST).values_list("task_id", flat=True)
        )
    return lost


def _data_of(row: TaskRow, types: Sequence[EventType]) -> Iterator[dict[str, Any]]:
    """Yields the data of the task's events of these types, newest first."""
    events = Event.objects.filter(task_id=row.task_id, type__in=types).order_by("-revision")
    return (json.loads(text or "{}") for text in events.values_list("data", flat=True))
