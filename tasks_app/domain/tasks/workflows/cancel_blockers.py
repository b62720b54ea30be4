"""Finds the tasks that a large cancel must end last, because their end would let another of its tasks start."""

from collections.abc import Collection, Sequence
from typing import Final

from tasks_app.domain.tasks.ledger.transitions import Ledger
from tasks_app.domain.tasks.ordering import sequences
from tasks_app.domain.tasks.records.rows import TaskRow
from tasks_app.domain.tasks.workflows import waits
from tasks_app.instants import US_PER_SECOND
from tasks_app.models import Child
from tasks_app.states import LEASED, TaskState

ABANDONED_AFTER_US: Final = 3600 * US_PER_SECOND


def defer_blockers(
    ledger: Ledger, rows: Sequence[TaskRow], *, with_descendants: Collection[str], parents_last: Collection[str]
) -> set[str]:
    """Returns the IDs of the blockers among locked, cancelable tasks, and keeps the cancel from waking those.

    The cancel covers the descendants of the tasks `with_descendants`. Those in `parents_last` must outlast theirs.
    """
    parents = _parents_among([row for row in rows if row.task_id in with_descendants])
    blocker_ids = sequences.with_followers(ledger.tx, rows) | parents.intersection(parents_last)
    for row in rows:
        holds_resource_key = row.state in LEASED and row.resource_ref is not None
        # A running parent is stopped at once, or it would go on submitting children.
        holds_slot = row.state is TaskState.RUNNING and row.task_id not in parents
        if holds_resource_key or holds_slot:
            blocker_ids.add(row.task_id)

    blockers = [row for row in rows if row.task_id in blocker_ids]
    abandoned_at = ledger.tx.now_us + ABANDONED_AFTER_US
    sequences.delay_turns(blockers, abandoned_at)
    for row in blockers:
        waits.ignore_children(ledger, row, abandoned_at)
    return blocker_ids


def _parents_among(rows: Sequence[TaskRow]) -> set[str]:
    """Returns the IDs of the tasks that have children of their own, or may have inherited some."""
    started = [row.task_id for row in rows if row.attempts]
    parents = set(Child.objects.filter(parent_id__in=started).values_list("parent_id", flat=True).distinct())
    return parents | {row.task_id for row in rows if row.replayed_from and row.steps}
