"""Finds the tasks that a large cancel must end last, because their end would let another of its tasks start.

These *blockers* are running tasks, tasks that have a resource key's permit, and tasks with followers in a sequence. A
large cancel takes many transactions, and must not start a task that it has yet to reach. So `trees.py` makes two passes
over the tasks: the first cancels all but the blockers, and the second cancels the blockers.
"""

from collections.abc import Collection, Sequence
from typing import Final

from tasks_app.domain.tasks.ledger.transitions import Ledger
from tasks_app.domain.tasks.ordering import sequences
from tasks_app.domain.tasks.records.rows import TaskRow
from tasks_app.domain.tasks.workflows import waits
from tasks_app.instants import US_PER_SECOND
from tasks_app.models import Child
from tasks_app.states import LEASED, TaskState

ABANDONED_AFTER_US: Final = 3600 * US_PER_SECOND  # after this time, a cancel's second pass is no longer expected


def defer_blockers(
    ledger: Ledger, rows: Sequence[TaskRow], *, with_descendants: Collection[str], parents_last: Collection[str]
) -> set[str]:
    """Returns the IDs of the blockers among locked, cancelable tasks, and keeps the first pass from waking them.

    The first pass may cancel the earlier tasks of a blocker's sequence, or a blocker's children. Either would normally
    wake the blocker. It stays asleep instead, but only for `ABANDONED_AFTER_US`, in case the second pass never comes.

    `with_descendants` names the tasks whose descendants the cancel covers too. Those in `parents_last` count as
    blockers if they have children, so that they end after their descendants.
    """
    parents = _parents_among([row for row in rows if row.task_id in with_descendants])
    # A task has followers if a later task has joined its sequence.
    blocker_ids = sequences.with_followers(ledger.tx, rows) | parents.intersection(parents_last)
    for row in rows:
        has_resource_permit = row.state in LEASED and row.resource_ref is not None
        # The end of a running task frees a slot, which makes it a blocker. A running parent is an exception: it must be
        # stopped in the first pass, or it would go on submitting children.
        occupies_slot = row.state is TaskState.RUNNING and row.task_id not in parents
        if has_resource_permit or occupies_slot:
            blocker_ids.add(row.task_id)

    blockers = [row for row in rows if row.task_id in blocker_ids]
    abandoned_at = ledger.tx.now_us + ABANDONED_AFTER_US
    # Until `abandoned_at`, neither its turn in a sequence nor the end of its children wakes a blocker.
    sequences.delay_turns(blockers, abandoned_at)
    for row in blockers:
        waits.ignore_children(ledger, row, abandoned_at)
    return blocker_ids


def _parents_among(rows: Sequence[TaskRow]) -> set[str]:
    """Returns the IDs of the tasks that have children of their own, or may have inherited some."""
    started = [row.task_id for row in rows if row.attempts]
    parents = set(Child.objects.filter(parent_id__in=started).values_list("parent_id", flat=True).distinct())
    replays = [row for row in rows if row.replayed_from]
    original_ids = {row.replayed_from for row in replays} | {row.first_task_id for row in replays if row.first_task_id}
    originals = Child.objects.filter(parent_id__in=original_ids).values_list("parent_id", flat=True).distinct()
    with_children = set(originals)
    heirs = {row.task_id for row in replays if row.steps or {row.replayed_from, row.first_task_id} & with_children}
    return parents | heirs
