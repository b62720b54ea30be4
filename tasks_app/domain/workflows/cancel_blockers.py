"""Finds the blockers, which a large cancel must end last.

They are running tasks, tasks that have a resource key's permit, and tasks with later ones in their sequence.
"""

from collections.abc import Collection, Sequence
from typing import Final

from tasks_app.databases.transactions import Tx
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records.rows import TaskRow
from tasks_app.domain.sequences import sequences
from tasks_app.domain.workflows import waits
from tasks_app.instants import US_PER_SECOND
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
    parents = _parents_among(ledger.tx, [row for row in rows if row.task_id in with_descendants])
    blocker_ids = sequences.with_successors(ledger.tx, rows) | parents.intersection(parents_last)
    for row in rows:
        has_resource_permit = row.state in LEASED and row.resource_ref is not None
        # A running parent must be stopped in the first pass, or it would go on submitting children.
        occupies_slot = row.state is TaskState.RUNNING and row.task_id not in parents
        if has_resource_permit or occupies_slot:
            blocker_ids.add(row.task_id)

    blockers = [row for row in rows if row.task_id in blocker_ids]
    abandoned_at = ledger.tx.now_us + ABANDONED_AFTER_US
    sequences.delay_turns(blockers, abandoned_at)
    for row in blockers:
        waits.ignore_children(ledger, row, abandoned_at)
    return blocker_ids


def _parents_among(tx: Tx, rows: Sequence[TaskRow]) -> set[str]:
    parents = _with_children(tx, {row.task_id for row in rows if row.attempts})
    replays = [row for row in rows if row.replayed_from]
    original_ids = {task_id for row in replays for task_id in (row.replayed_from, row.first_task_id) if task_id}
    with_children = _with_children(tx, original_ids)
    heirs = {row.task_id for row in replays if row.steps or {row.replayed_from, row.first_task_id} & with_children}
    return parents | heirs


def _with_children(tx: Tx, task_ids: Collection[str]) -> set[str]:
    if not task_ids:
        return set()
    seek = f"SELECT parent_id FROM orbit_child{tx.dialect.force_index('child_of_parent')} WHERE parent_id = %s LIMIT 1"
    return {parent_id for (parent_id,) in tx.rows(tx.dialect.union_all([seek] * len(task_ids)), sorted(task_ids))}
