"""Decides the effect of one entry of a storage node's report, by the rules in docs/lifecycle/node-protocol.md.

Reports can be late or repeated, so each entry is compared with the download's intent and row. The answer to a delete
command is recognized by the deletion's own operation id, and its revision is not checked.
"""

from enum import Enum, auto
from typing import NamedTuple

from lifecycle_app.models import LifecycleTask, OperationIntent
from lifecycle_app.node_protocol.messages import ReportedTask
from lifecycle_app.states import NOT_CERTAIN, IntentState
from lifecycle_app.statuses import DISPLAY_STATUSES, DisplayStatus, NodeStatus
from tasks_app.ids import is_id


class IgnoredBecause(Enum):
    """Why an entry changed nothing. It is still acknowledged, so that the node stops resending it."""

    UNKNOWN_GID = auto()
    TOMBSTONE = auto()
    DELETE_PENDING = auto()
    OTHER_STORAGE_NODE = auto()
    OTHER_GENERATION = auto()
    NO_OPERATION_ID = auto()  # The entry has none, and the intent is not marked as legacy.
    NOT_CERTAIN = auto()
    OLD_REVISION = auto()
    NOT_DELETING = auto()  # The entry confirms a deletion that nobody requested.
    NOTHING_SAID = auto()


class DeleteAnswer(Enum):
    CONFIRMED = auto()
    FAILED = auto()  # The row and the intent stay, and a retry uses the same operation id.


class Move(NamedTuple):
    status: DisplayStatus
    progress: int
    last_revision: int


Decision = IgnoredBecause | Move | DeleteAnswer


def decide(
    intent: OperationIntent | None,
    task: LifecycleTask | None,
    entry: ReportedTask,
    revision: int | None,
    storage_node_id: str,
    *,
    adoptable: bool = True,
) -> Decision:
    """`revision` is None for a legacy message. `adoptable` is false if another gid's intent has the entry's id."""
    if intent is not None and intent.state == IntentState.DELETED:
        return IgnoredBecause.TOMBSTONE
    if task is None:
        return IgnoredBecause.UNKNOWN_GID
    belongs_to_other_node = task.storage_node_id is not None and task.storage_node_id != storage_node_id
    if intent is not None and intent.state == IntentState.DELETE_PENDING:
        if not _answers_deletion(entry, intent):
            return IgnoredBecause.DELETE_PENDING
        if belongs_to_other_node:
            return IgnoredBecause.OTHER_STORAGE_NODE
        # A confirmation with an error is contradictory. Treating it as a failure is the safe choice.
        return DeleteAnswer.CONFIRMED if entry.error is None else DeleteAnswer.FAILED
    if belongs_to_other_node:
        return IgnoredBecause.OTHER_STORAGE_NODE
    if intent is None:
        # The imported row's new intent would take the entry's operation id, so that id must be valid and unused.
        if entry.operation_id is not None and not (adoptable and is_id(entry.operation_id)):
            return IgnoredBecause.OTHER_GENERATION
        return _move(task, entry, revision, last_revision=0)
    if entry.operation_id is not None and entry.operation_id != intent.operation_id:
        return IgnoredBecause.OTHER_GENERATION
    if entry.operation_id is None and not intent.legacy:
        return IgnoredBecause.NO_OPERATION_ID
    if intent.state in NOT_CERTAIN:
        return IgnoredBecause.NOT_CERTAIN
    if revision is not None and revision <= intent.last_revision:
        return IgnoredBecause.OLD_REVISION
    return _move(task, entry, revision, last_revision=intent.last_revision)


def _answers_deletion(entry: ReportedTask, intent: OperationIntent) -> bool:
    has_outcome = entry.deleted or entry.error is not None
    return entry.operation_id == intent.delete_operation_id and has_outcome


def _move(task: LifecycleTask, entry: ReportedTask, revision: int | None, *, last_revision: int) -> Decision:
    if entry.deleted:
        # A row is removed only after a committed request to delete it, and this row has none.
        return IgnoredBecause.NOT_DELETING
    if entry.status is None and entry.progress is None:
        return IgnoredBecause.NOTHING_SAID
    status = DISPLAY_STATUSES[entry.status] if entry.status is not None else DisplayStatus(task.status)
    progress = task.progress if entry.progress is None else entry.progress
    if entry.status is NodeStatus.COMPLETE and entry.progress is None:
        progress = 100
    return Move(status, progress, last_revision if revision is None else revision)
