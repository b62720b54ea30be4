"""Keeps the replay of a parent from repeating the children of the tasks that it continues.

A child's idempotency key contains its parent's ID, so the replay submits the same child under a new key. The earlier
child is found by putting the original's ID in place of the replay's.
"""

from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from tasks_app import errors
from tasks_app.contract.gathers import key_prefix
from tasks_app.databases.transactions import Tx
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records.rows import TaskRow, lock
from tasks_app.domain.core.submission import duplicates
from tasks_app.domain.core.submission.values import Receipt, Submission
from tasks_app.domain.queries.reads import TaskView
from tasks_app.domain.queries.tree_links import chains
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.domain.workflows.inheritance import NEVER_STARTED
from tasks_app.models import Operation, Task
from tasks_app.rules import submission_request
from tasks_app.states import EventType
from tasks_app.wire.strict_json import canonical, parse_document


class Match(NamedTuple):
    """`receipt` is that of an earlier child to reuse. If neither member is set, the child is a new task."""

    receipt: Receipt | None = None
    link: Callable[[Tx, TaskView], None] | None = None  # makes the inserted task the earlier child's replay


_NO_MATCH: Final = Match()


def match(tx: Tx, principal: Principal, parent: TaskRow | None, submission: Submission) -> Match:
    """Compares a submission with the child that an original of its parent has submitted in its place.

    Raises IdempotencyConflict if the earlier child is another call, as a later attempt of the same parent would.
    """
    if parent is None or parent.replayed_from is None:
        return _NO_MATCH
    first_task_id, is_corrected = Task.objects.values_list("first_task_id", "is_corrected").get(pk=parent.task_id)
    earlier = None if first_task_id is None else _earlier_record(tx, parent, first_task_id, submission.key)
    if earlier is None:
        return _NO_MATCH
    original_id, record = earlier
    never_started = _lock_if_never_started(tx, record.task_id, before=parent.created_at)
    if never_started is not None:
        return Match(link=partial(_link_as_replay, never_started))
    if _is_same_call(principal, record, submission, original_id):
        principal.require_queue(record.queue_id)
        return Match(Receipt(record.task_id, record.queue_id, record.created_at, deduplicated=True))
    if is_corrected:  # An operator has edited the replay's input, so its children may differ.
        return _NO_MATCH
    details = duplicates.conflict_details(principal, record, submission)
    reason = "was used with different content by the task that the parent replays"
    raise errors.IdempotencyConflict.about("idempotency_key", reason, **details)


def _earlier_record(tx: Tx, parent: TaskRow, first_task_id: str, key: str) -> tuple[str, duplicates.Record] | None:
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
    """Returns the child if it ended without a start by the time `before`. A later cancel concerns the replay too."""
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
    same_handler = Task.objects.filter(
        pk=record.task_id, handler__handler=request.handler, handler__handler_version=request.handler_version
    )
    payload = same_handler.values_list("payload", flat=True).first()
    return payload is not None and canonical(parse_document(payload)) == canonical(parse_document(request.payload))
