"""Gives new tasks their places, and keeps a submission from passing a refused one.

A head must be able to submit children even if the tasks behind it have filled the quota, or it could never finish. So
those tasks do not count against a submission that descends from the head. Their number is the submission's *room*.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from tasks_app.databases.dialect import Query, insert_statement
from tasks_app.databases.transactions import Tx
from tasks_app.domain.core.records.rows import TaskRow
from tasks_app.domain.core.submission.values import NewTask, Submission
from tasks_app.domain.sequences import sequences
from tasks_app.domain.sequences.sequences import IS_BEHIND_SQL, Place, SequenceRow, sequence_id
from tasks_app.errors import Exhausted, InvalidArgument, OrbitError
from tasks_app.instants import NEVER_AT
from tasks_app.models import Task
from tasks_app.rules.submission_request import SubmitRequest
from tasks_app.states import UNFINISHED, TaskState
from tasks_app.wire.strict_json import child_path

_NO_HEAD = ""  # the `head_id` of a sequence without tasks

# FAILED is included because an operator replays a failed child before its parent, and that replay needs room too.
_MAY_NEED_CHILDREN = {*UNFINISHED, TaskState.FAILED}


class _OrderedGroup(NamedTuple):
    """A sequence or debounce group, whose submissions must be accepted in order. `field` and `noun` are for errors."""

    field: str
    noun: str
    identity: tuple[str, ...]


def assign(tx: Tx, namespace_id: str, new_tasks: Sequence[NewTask]) -> list[Query]:
    """Locks the tasks' sequences, and returns the writes that add them. A task that is not first becomes SCHEDULED."""
    joining = [(new, new.task.sequence_key) for new in new_tasks if new.task.sequence_key is not None and _may_run(new)]
    if not joining:
        return []
    ids_by_key = {key: sequences.sequence_id(namespace_id, key) for _, key in joining}
    locked = _lock_or_create(tx, namespace_id, ids_by_key)
    places = []
    for (submission, task, _), key in joining:
        sequence = locked[ids_by_key[key]]
        original = submission.replayed_from
        # The place keeps the task's own start time, because `available_at` may be overwritten below.
        due_at = task.available_at if task.state is TaskState.SCHEDULED else None
        took_place_of_original = original is not None and sequences.hand_over(tx, original, task.task_id, due_at)
        if not took_place_of_original:
            sequence.last_position += 1
            places.append(Place(task.task_id, sequence.sequence_id, sequence.last_position, due_at))
        becomes_head = sequence.head_id in (_NO_HEAD, original)
        if becomes_head:
            sequence.head_id, sequence.halted_at = task.task_id, None
        else:
            task.state, task.available_at = TaskState.SCHEDULED, NEVER_AT
    inserts = [insert_statement("orbit_sequence_place", Place._fields, places)] if places else []
    return [*inserts, sequences.update_statement(tx, locked.values())]


def _may_run(new: NewTask) -> bool:
    """A task that arrives canceled or expired needs no place.

    But if it may have run before a restore, it becomes UNKNOWN instead, and may be retried.
    """
    ends_at_once = (new.canceled_by is not None or new.has_expired) and not new.submission.restored_at
    return not ends_at_once


def _lock_or_create(tx: Tx, namespace_id: str, ids_by_key: Mapping[str, str]) -> dict[str, SequenceRow]:
    """Locks the sequences, after creating the missing ones.

    The positions of a new sequence start at the current time, so they exceed those of a deleted one with its key. Its
    `head_position` is the one that its first task will get.
    """
    columns = ("sequence_id", "namespace_id", "sequence_key", "head_id", "head_position", "last_position")
    rows = sorted(
        (sequence_id, namespace_id, key, _NO_HEAD, tx.now_us + 1, tx.now_us) for key, sequence_id in ids_by_key.items()
    )
    insert, params = insert_statement("orbit_sequence", columns, rows)
    keep = tx.dialect.on_conflict("orbit_sequence", ["sequence_id"], {"head_id": "{old}"})
    return sequences.lock(tx, ids_by_key.values(), after=[(f"{insert} {keep}", params)])


def require_other_key_than_ancestors(request: SubmitRequest, parent: TaskRow | None) -> None:
    """Raises InvalidArgument for a child that would wait behind a task that waits for it."""
    if request.sequence_key is None:
        return
    ancestor: Task | TaskRow | None = parent
    unfinished = Task.objects.filter(finished_at=None).only("sequence_key", "parent_task_id")
    while ancestor is not None:
        if ancestor.sequence_key == request.sequence_key:
            rule = "must differ from that of its parent and other unfinished ancestors, which would wait for it forever"
            raise InvalidArgument.field(child_path(request.path, "sequence_key"), rule)
        ancestor = unfinished.filter(pk=ancestor.parent_task_id).first() if ancestor.parent_task_id else None


def follows_refusal(submission: Submission, refused: Sequence[Submission]) -> bool:
    """Whether accepting the submission could put it before a refused one that its sender will repeat.

    If so, the transaction ends before this submission. `remaining_items` prepares it for the next one.
    """
    group = _ordered_group(submission)
    # A submission with `earlier_refusal` (see `remaining_items`) will be refused too, unless it is a duplicate. Neither
    # adds a task, so it cannot pass the refused one.
    if group is None or submission.earlier_refusal is not None:
        return False
    return any(_ordered_group(earlier) == group for earlier in refused)


def remaining_items(batch: Sequence[Submission], errors: Sequence[OrbitError | None]) -> list[Submission]:
    """Returns the items of a batch that have no result yet. `errors` has an error or None for each earlier item.

    If an item was refused only for now (`Exhausted`), its sender will repeat it. The later items of its sequence or
    debounce group must not pass it, so they get the same kind of error in `earlier_refusal`.
    """
    refusals: dict[_OrderedGroup | None, OrbitError] = {}
    for submission, error in zip(batch, errors, strict=False):
        group = _ordered_group(submission)
        if group is not None and isinstance(error, Exhausted):
            reason = f"an earlier item of its {group.noun} was refused"
            refusals[group] = type(error).about(group.field, reason, f"{reason}: {error.default_message}")

    remaining = []
    for submission in batch[len(errors) :]:
        refusal = refusals.get(_ordered_group(submission))
        remaining.append(submission if refusal is None else replace(submission, earlier_refusal=refusal))
    return remaining


def _ordered_group(submission: Submission) -> _OrderedGroup | None:
    request = submission.request
    if request.sequence_key is not None:
        return _OrderedGroup("sequence_key", "sequence", (request.sequence_key,))
    # A tombstone never runs, so its order of arrival does not matter.
    if request.debounce is not None and submission.canceled_by is None:
        return _OrderedGroup("debounce", "debounce group", (request.queue_id, request.handler, request.debounce.key))
    return None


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
            self._waiting[parent_id] = [row for sequence in _sequences_of(parent_id) for row in self._count(sequence)]
        counts = self._waiting[parent_id]
        in_queue = sum(count for queue_id, count in counts if queue_id == submission.request.queue_id)
        return Room(in_queue, sum(count for _, count in counts))

    def _count(self, sequence: str) -> list[tuple[str, int]]:
        rows = self._tx.rows(
            "SELECT t.queue_id, COUNT(*) FROM orbit_sequence_place p JOIN orbit_task t ON t.task_id = p.task_id"
            f" WHERE p.sequence_id = %s AND {IS_BEHIND_SQL} GROUP BY t.queue_id",
            [sequence],
        )
        return [(queue_id, int(count)) for queue_id, count in rows]


def _sequences_of(parent_id: str) -> set[str]:
    """Returns the sequences of a task and its ancestors.

    It stops at the first one that has ended for good, because that no longer waits for its descendants.
    """
    sequence_ids = set()
    ancestors = Task.objects.only("state", "namespace_id", "sequence_key", "parent_task_id")
    ancestor = ancestors.filter(pk=parent_id).first()
    while ancestor is not None and ancestor.state in _MAY_NEED_CHILDREN:
        if ancestor.sequence_key is not None:
            sequence_ids.add(sequence_id(ancestor.namespace_id, ancestor.sequence_key))
        ancestor = ancestors.filter(pk=ancestor.parent_task_id).first() if ancestor.parent_task_id else None
    return sequence_ids
