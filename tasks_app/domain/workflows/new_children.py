"""Admits a task that is submitted as a child: its parent must have started, and not have submitted it already.

A replay must not repeat the children of the tasks that it continues. A child's idempotency key contains its parent's
ID, so the earlier child is found by putting the original's ID in place of the replay's. Here, a *record* is that
of an idempotency key, not of a step.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from tasks_app import errors
from tasks_app.contract.gathers import key_prefix
from tasks_app.databases.transactions import Tx
from tasks_app.domain.cancels.standing_cancels import StandingCancel
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records import inquiry_rows
from tasks_app.domain.core.records.rows import TaskRow, lock
from tasks_app.domain.core.submission import duplicates
from tasks_app.domain.core.submission.values import Receipt, Submission
from tasks_app.domain.queries.reads import TaskView
from tasks_app.domain.queries.tree_links import chains
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.domain.workflows.children import is_flow
from tasks_app.domain.workflows.inheritance import NEVER_STARTED
from tasks_app.domain.workflows.tree_marks import cancel_of_late_child
from tasks_app.models import Operation, Task
from tasks_app.rules import submission_request
from tasks_app.rules.submission_request import SubmitRequest
from tasks_app.states import EventType, TaskState


class NewChild(NamedTuple):
    """How a submission is admitted. `parent` is None if it is not a child."""

    parent: TaskRow | None
    receipt: Receipt | None = None  # of an earlier child to reuse
    link: Callable[[Tx, TaskView], None] | None = None  # makes the inserted task an earlier child's replay

    def tree_cancel(self, request: SubmitRequest) -> StandingCancel | None:
        """Returns the cancel that the child gets on arrival if its parent's tree was canceled.

        A child with `undo`, which reverses its parent's work, is spared.
        """
        return None if self.parent is None or request.undo else cancel_of_late_child(self.parent)


_NO_PARENT: Final = NewChild(None)


def admit(tx: Tx, principal: Principal, locked: Mapping[str, TaskRow], submission: Submission) -> NewChild:
    """Checks the parent of a submission, and raises if it may not add a child. `locked` has the locked parents."""
    request = submission.request
    if request.parent_task_id is None:
        return _NO_PARENT
    parent = locked.get(request.parent_task_id)
    if parent is not None:
        _require_in_scope(principal, parent)
    # A recovery resubmits the task, after a restore has erased its parent's attempt.
    is_recovered = submission.recovered_id is not None
    if parent is None or not (is_recovered or _may_publish(tx, principal, parent, request)):
        reason = "is not the current token of a running parent"
        message = "the parent is not running under this fencing token"
        raise errors.FailedPrecondition.about("parent_fencing_token", reason, message)
    if not is_recovered and parent.cancel_requested_at is not None and is_flow(parent.namespace_id, parent.task_id):
        message = "the parent is a flow that is being canceled"
        raise errors.FailedPrecondition.about("parent_task_id", "is being canceled", message)
    return NewChild(parent) if parent.replayed_from is None else _child_of_replay(tx, principal, parent, submission)


def _require_in_scope(principal: Principal, parent: TaskRow) -> None:
    """A parent waits for its children, so adding one changes it."""
    if parent.namespace_id == principal.namespace_id and not principal.in_scope(parent.queue_id):
        message = "the parent's queue is outside the credential's scope"
        raise errors.PermissionDenied.about("parent_task_id", "outside the credential's scope", message)


def _may_publish(tx: Tx, principal: Principal, parent: TaskRow, request: SubmitRequest) -> bool:
    """Whether the request has the fencing token of an attempt that may still submit children.

    That is a running attempt, or an atomic one whose commit an inquiry is checking. The worker that answers the inquiry
    then submits the children. Committed work cannot be undone, so its children are accepted from any attempt.
    """
    if parent.namespace_id != principal.namespace_id:
        return False
    if request.committed and parent.attempts:
        return True
    if str(parent.fencing_token) != request.parent_fencing_token:
        return False
    if parent.state is TaskState.RUNNING:
        return parent.has_lease(tx.now_us)
    return inquiry_rows.is_commit_in_question(parent)


def _child_of_replay(tx: Tx, principal: Principal, parent: TaskRow, submission: Submission) -> NewChild:
    """Compares a submission with the child that an original of its parent has submitted in its place.

    Raises IdempotencyConflict if the two are different calls, just as it would for two attempts of one parent.
    `first_task_id` is the task that began the parent's work, or None unless the parent is a replay that continues it.
    """
    first_task_id, is_corrected = Task.objects.values_list("first_task_id", "is_corrected").get(pk=parent.task_id)
    earlier = None if first_task_id is None else _earlier_record(tx, parent, first_task_id, submission.key)
    if earlier is None:
        return NewChild(parent)
    original_id, record = earlier
    never_started = _lock_if_never_started(tx, record.task_id, before=parent.created_at)
    if never_started is not None:
        return NewChild(parent, link=partial(_link_as_replay, never_started))
    if _is_same_call(principal, record, submission, original_id):
        principal.require_queue(record.queue_id)
        return NewChild(parent, Receipt(record.task_id, record.queue_id, record.created_at, deduplicated=True))
    if is_corrected:  # An operator has edited the replay's input, so its children may differ.
        return NewChild(parent)
    details = duplicates.conflict_details(principal, record, submission)
    reason = "was used with different content by the task that the parent replays"
    raise errors.IdempotencyConflict.about("idempotency_key", reason, **details)


def _earlier_record(tx: Tx, parent: TaskRow, first_task_id: str, key: str) -> tuple[str, duplicates.Record] | None:
    """Returns the latest original of the parent that has submitted this child, and the record of that submission."""
    own_prefix = key_prefix(parent.task_id)
    if not key.startswith(own_prefix):
        return None
    chain = chains([parent.task_id], "replayed_from")[parent.task_id]
    if first_task_id in chain:  # Any task before it was discarded by starting over.
        chain = chain[: chain.index(first_task_id) + 1]
    original_by_key = {key_prefix(original_id) + key.removeprefix(own_prefix): original_id for original_id in chain[1:]}
    rows = tx.rows(*duplicates.records_query(tx, parent.namespace_id, Operation.TASK_SUBMIT, list(original_by_key)))
    records = {record.key: record for record in map(duplicates.Record._make, rows)}
    return next(((task_id, records[key]) for key, task_id in original_by_key.items() if key in records), None)


def _lock_if_never_started(tx: Tx, child_id: str, *, before: int) -> TaskRow | None:
    """Locks and returns an earlier child that ended without starting, and so must be submitted again.

    It must have ended by `before`, when its parent was replayed. A later cancel was meant for the replay's child too.
    """
    never_started = Task.objects.filter(NEVER_STARTED, pk=child_id, finished_at__lte=before)
    if not never_started.exists():
        return None
    row = lock(tx, [child_id]).get(child_id)
    return row if row is not None and row.replayed_as is None else None


def _link_as_replay(child: TaskRow, tx: Tx, task: TaskView) -> None:
    """Makes the new task the child's replay, so that it counts in its place and nobody submits that child again."""
    Task.objects.filter(pk=task.task_id).update(replayed_from=child.task_id)
    ledger = Ledger(tx)
    data = {"replayed_as": task.task_id}
    ledger.note(child, event=EventType.REPLAYED, data=data, changes=data)
    ledger.flush()


def _is_same_call(principal: Principal, record: duplicates.Record, submission: Submission, original_id: str) -> bool:
    """Whether the two children have the same handler and payload. A deploy may have changed their options."""
    request = submission.request
    # The digest outlasts the child's payload, which may have been erased or pruned.
    as_original = replace(request, parent_task_id=original_id)
    if submission_request.digest(as_original, principal.policy) == bytes(record.digest):
        return True
    return duplicates.judge(record, submission, principal.policy).is_same_call
