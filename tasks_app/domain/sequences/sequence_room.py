"""Lets the first task of a sequence submit children, even if the tasks that wait behind it have filled the quota.

Otherwise a task that needs a child could never finish, and the queue would stay full. So the waiting tasks do not count
against a submission that descends from the first task. Their number is the submission's *room*.
"""

from typing import NamedTuple

from tasks_app.databases.transactions import Tx
from tasks_app.domain.core.submission.values import Submission
from tasks_app.domain.sequences.sequences import IS_BEHIND_SQL, sequence_id
from tasks_app.models import Task
from tasks_app.states import UNFINISHED, TaskState

# FAILED is included because an operator replays a failed child before its parent, and that replay needs room too.
_MAY_NEED_CHILDREN = {*UNFINISHED, TaskState.FAILED}


class Room(NamedTuple):
    in_queue: int
    in_application: int


class SequenceRoom:
    def __init__(self, tx: Tx) -> None:
        self._tx = tx
        self._waiting: dict[str, list[tuple[str, int]]] = {}  # by parent: (queue ID, number of waiting tasks)

    def of(self, submission: Submission) -> Room:
        parent_id = submission.request.parent_task_id or submission.replayed_parent_id
        if parent_id is None:
            return Room(in_queue=0, in_application=0)
        if parent_id not in self._waiting:
            self._waiting[parent_id] = self._count_behind_ancestors(parent_id)
        counts = self._waiting[parent_id]
        in_queue = sum(count for queue_id, count in counts if queue_id == submission.request.queue_id)
        return Room(in_queue, sum(count for _, count in counts))

    def _count_behind_ancestors(self, parent_id: str) -> list[tuple[str, int]]:
        counts: list[tuple[str, int]] = []
        for sequence in _sequences_of(parent_id):
            counts += self._count(sequence)
        return counts

    def _count(self, sequence: str) -> list[tuple[str, int]]:
        rows = self._tx.rows(
            "SELECT t.queue_id, COUNT(*) FROM orbit_sequence_place p JOIN orbit_task t ON t.task_id = p.task_id"
            f" WHERE p.sequence_id = %s AND {IS_BEHIND_SQL} GROUP BY t.queue_id",
            [sequence],
        )
        return [(queue_id, int(count)) for queue_id, count in rows]


def _sequences_of(parent_id: str) -> set[str]:
    """Stops at the first ancestor that has ended for good, because that one no longer waits for its descendants."""
    sequence_ids = set()
    ancestors = Task.objects.only("state", "namespace_id", "sequence_key", "parent_task_id")
    ancestor = ancestors.filter(pk=parent_id).first()
    while ancestor is not None and ancestor.state in _MAY_NEED_CHILDREN:
        if ancestor.sequence_key is not None:
            sequence_ids.add(sequence_id(ancestor.namespace_id, ancestor.sequence_key))
        ancestor = ancestors.filter(pk=ancestor.parent_task_id).first() if ancestor.parent_task_id else None
    return sequence_ids
