"""Decides whether each submission is a duplicate, joins an unfinished task, is a new task or is refused.

A submission's `enqueued_at` is when it was written to an outbox. Its delay and deadline count from `periods_start_at`,
which is the same time, or None if they count from its acceptance.
"""

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from tasks_app import errors
from tasks_app.contract.limits import decode_tags, tags_of_child
from tasks_app.contract.start_times import OpenGroup, held_until, resolve_times, time_of_call
from tasks_app.contract.task_fields import stored_options
from tasks_app.databases import dialect
from tasks_app.databases.dialect import Preparable, Query
from tasks_app.databases.transactions import Tx
from tasks_app.domain.cancels.standing_cancels import StandingCancels
from tasks_app.domain.core.records.rows import TaskRow
from tasks_app.domain.core.submission import duplicates
from tasks_app.domain.core.submission.values import (
    Accepted,
    Candidate,
    KeyTaken,
    NewTask,
    Outcome,
    Receipt,
    Submission,
)
from tasks_app.domain.merging.merges import Merges
from tasks_app.domain.merging.unique_keys import new_task_id
from tasks_app.domain.queries.reads import TaskView
from tasks_app.domain.sequences import sequence_places
from tasks_app.domain.tenants.credentials import Principal, current_query, principal_of
from tasks_app.domain.tenants.queues import queue_deleted
from tasks_app.domain.workflows import new_children
from tasks_app.errors import OrbitError
from tasks_app.rules.submission_request import CONTINUE, SubmitRequest, semantic_fault, time_fault
from tasks_app.states import Policy, TaskState


class QueueRow(NamedTuple):
    queue_id: str
    default_priority: int | None
    max_unfinished: int | None
    unfinished: int
    application_max_unfinished: int | None
    application_unfinished: int
    deleted_at: int | None
    has_standing_cancels: bool  # in its namespace, that may cover one of the submissions

    def quota_error(self, added_to_queue: int = 0, added_to_application: int = 0) -> OrbitError | None:
        """Returns the error if no further task fits.

        This check only avoids writes. The ledger enforces the quotas when it updates the counters.
        """
        if self.max_unfinished is not None and self.unfinished + added_to_queue >= self.max_unfinished:
            return errors.QueueFull()
        limit = self.application_max_unfinished
        if limit is not None and self.application_unfinished + added_to_application >= limit:
            return errors.ApplicationFull()
        return None


class Snapshot(NamedTuple):
    """What a transaction has read to decide on its submissions."""

    principal: Principal
    records: Mapping[str, duplicates.Record]  # by idempotency key
    queues: Mapping[str, QueueRow]
    resource_refs: Mapping[str, int]
    parents: Mapping[str, TaskRow]  # locked
    merges: Merges  # locked; `admit` adds the new tasks and the joined submissions
    cancels: StandingCancels
    sequence_room: sequence_places.SequenceRoom


def to_candidates(principal: Principal, submissions: Sequence[Submission]) -> list[Candidate]:
    """Validates each submission.

    A submission has an `earlier_refusal` if an earlier item of its batch and sequence was refused.
    """
    return [
        Candidate(submission, semantic_fault(submission.request, principal.policy) or submission.earlier_refusal)
        for submission in submissions
    ]


def admit(tx: Tx, snapshot: Snapshot, candidates: Sequence[Candidate]) -> tuple[list[Outcome], list[NewTask]]:
    """Returns the outcomes of the first candidates, and the tasks to insert for them.

    It stops early, and leaves the remaining candidates to another transaction, at a candidate that:

    - repeats the idempotency key of an earlier candidate,
    - no longer fits a quota because of the earlier candidates, or
    - follows a refused candidate of its own sequence.

    In the first two cases, the outcome depends on whether this transaction commits.

    Raises KeyTaken if a concurrent request has used a refused candidate's key. The caller then repeats the transaction.
    """
    outcomes: list[Outcome] = []
    new_by_key: dict[str, NewTask] = {}
    refused_with_unused_key: list[Submission] = []
    added_by_queue: Counter[str] = Counter()
    for candidate in candidates:
        submission = candidate.submission
        if submission.key in new_by_key or submission.key in snapshot.merges.unique_keys.joined:
            break
        # A call must not overtake a refused one of its sequence. The same holds in a debounce group, but needs no
        # check: its calls share a queue, so a quota that has refused one refuses the later ones too.
        is_in_sequence = submission.request.sequence_key is not None
        if is_in_sequence and sequence_places.follows_refusal(submission, refused_with_unused_key):
            break
        try:
            accepted = _decide(tx, snapshot, candidate)
        except OrbitError as refusal:
            outcomes.append(refusal)
            if submission.key not in snapshot.records:
                refused_with_unused_key.append(submission)
            continue
        if accepted.has_joined:
            snapshot.merges.unique_keys.joined[submission.key] = submission, accepted.receipt
        elif accepted.task is not None:
            if accepted.after_insert is not None:
                submission = replace(submission, after_insert=accepted.after_insert)
            proposed = NewTask(submission, accepted.task, accepted.canceled_by)
            new = _task_to_insert(tx, snapshot, proposed, added_by_queue)
            if new is None:
                break
            snapshot.merges.add(new, accepted.receipt)
            new_by_key[submission.key] = new
        outcomes.append(accepted)

    # Reading an absent key locks nothing, so a concurrent request may have committed the same key since. A submission
    # that was refused, for example because that request filled the queue, is then a duplicate instead.
    if duplicates.any_committed(tx, snapshot.principal.namespace_id, refused_with_unused_key):
        raise KeyTaken
    return outcomes, list(new_by_key.values())


def _task_to_insert(tx: Tx, snapshot: Snapshot, new: NewTask, added_by_queue: Counter[str]) -> NewTask | None:
    """Returns the task to insert and counts it in `added_by_queue`, or None if it no longer fits a quota.

    `_decide` has checked the quotas without the earlier candidates, and this checks them with those.
    """
    submission, task, canceled_by = new
    if canceled_by is not None or new.has_expired:
        return new
    replaces_task = snapshot.merges.debounce_groups.open_for(submission.request) is not None
    if not replaces_task and not submission.ignores_quotas:
        added = added_by_queue[task.queue_id], added_by_queue.total()
        if _quota_error(snapshot, submission, *added) is not None:
            return None
        # If it fits only with its sequence room, the counter updates must not refuse it.
        if snapshot.queues[task.queue_id].quota_error(*added) is not None:
            submission = replace(submission, uses_sequence_room=True)
        added_by_queue[task.queue_id] += 1
    return NewTask(_with_inherited_token(tx, snapshot, submission), task)


def _decide(tx: Tx, snapshot: Snapshot, candidate: Candidate) -> Accepted:
    """Accepts one candidate or raises its refusal. If several errors apply, the order of the steps decides."""
    submission = candidate.submission
    request = submission.request
    unique_keys = snapshot.merges.unique_keys
    snapshot.principal.require(submission.action)

    receipt = _earlier_receipt(tx, snapshot, submission)
    if receipt is not None:
        return Accepted(receipt, task=None)

    _raise_if_error(candidate.validation_error)
    _require_queue(snapshot, request)
    _require_unused_key(snapshot, submission)
    debounce_group = snapshot.merges.debounce_groups.open_for(request)
    _raise_if_error(time_fault(request, time_of_call(tx.now_us, submission.periods_start_at), debounce_group))
    child = new_children.admit(tx, snapshot.principal, snapshot.parents, submission)
    if child.receipt is not None:
        return Accepted(child.receipt, task=None)
    parent = child.parent
    sequence_places.require_other_key_than_ancestors(request, parent)

    task = _build_task(tx, submission, _priority(snapshot, request, parent), parent, debounce_group)
    canceled_by = (
        submission.canceled_by
        or child.tree_cancel(request)
        or snapshot.cancels.covering(task, submission.key, submission.enqueued_at, has_delay=bool(request.delay_ms))
    )
    receipt = unique_keys.receipt_to_join(submission, is_canceled=canceled_by is not None)
    if receipt is not None:
        return Accepted(receipt, task=None, has_joined=True)
    # A canceled task with the same key may still be running, and the new one must wait for it.
    task = unique_keys.delayed_for_stopping_task(request, task, tx.now_us)
    # With this hook, a replay marks its original and a schedule records its run. It may write, because such a
    # submission has its own transaction, which is rolled back if a later check refuses it.
    if submission.before_insert is not None:
        submission.before_insert(tx, task)
    _raise_if_error(unique_keys.refusal(tx, submission))
    # A task needs no room under a quota if it replaces a debounced task, or if it ends on arrival.
    adds_unfinished_task = debounce_group is None and canceled_by is None and not NewTask(submission, task).has_expired
    if adds_unfinished_task and not submission.ignores_quotas:
        _raise_if_error(_quota_error(snapshot, submission))
    receipt = Receipt(task.task_id, task.queue_id, task.created_at, deduplicated=False)
    return Accepted(receipt, task, canceled_by, after_insert=child.link)


def _quota_error(
    snapshot: Snapshot, submission: Submission, added_to_queue: int = 0, added_to_application: int = 0
) -> OrbitError | None:
    queue = snapshot.queues[submission.request.queue_id]
    if queue.quota_error(added_to_queue, added_to_application) is None:
        return None
    room = snapshot.sequence_room.of(submission)
    return queue.quota_error(added_to_queue - room.in_queue, added_to_application - room.in_application)


def _with_inherited_token(tx: Tx, snapshot: Snapshot, submission: Submission) -> Submission:
    """Marks the new task if the task that submits it may have run before a restore.

    The mark, `restored_at`, is the time of the recovery. It comes from the request's restore token, or from the parent.
    """
    if submission.request.restore_token is not None:
        # The mark becomes the task's fencing token. It must not be in the future, because a later recovery marks only
        # the tasks with lower fencing tokens.
        token = min(int(submission.request.restore_token), tx.now_us)
        return replace(submission, restored_at=max(token, submission.restored_at))
    parent = snapshot.parents.get(submission.request.parent_task_id or "")
    # With `recovered_id`, the recovery itself submits a task that the backup lacks, and has decided on its mark.
    if parent is None or parent.restored_at is None or submission.recovered_id is not None:
        return submission
    return replace(submission, restored_at=parent.restored_at)


def _raise_if_error(error: OrbitError | None) -> None:
    if error is not None:
        raise error


def _earlier_receipt(tx: Tx, snapshot: Snapshot, submission: Submission) -> Receipt | None:
    record = snapshot.records.get(submission.key)
    if record is None:
        return None
    digest = duplicates.comparable_digest(tx, snapshot.principal, record, submission)
    return duplicates.receipt_of(snapshot.principal, record, digest)


def _require_queue(snapshot: Snapshot, request: SubmitRequest) -> None:
    queue, field = snapshot.queues.get(request.queue_id), "queue_id" if request.queue is None else "queue"
    if queue is None:
        raise errors.NotFound.about(field, "no such queue", "no such queue")
    snapshot.principal.require_queue(request.queue_id)
    if queue.deleted_at is not None:
        raise queue_deleted(field)


def _require_unused_key(snapshot: Snapshot, submission: Submission) -> None:
    record = snapshot.records.get(submission.key)
    if record is not None:
        details = duplicates.conflict_details(snapshot.principal, record, submission)
        raise errors.IdempotencyConflict.about("idempotency_key", "was already used with different content", **details)


def _priority(snapshot: Snapshot, request: SubmitRequest, parent: TaskRow | None) -> int:
    if request.priority is not None:
        return request.priority
    if parent is not None:
        return parent.priority
    if snapshot.principal.policy is Policy.AGED:
        return 0
    queue_default = snapshot.queues[request.queue_id].default_priority
    return snapshot.principal.default_priority if queue_default is None else queue_default


def _fairness_key(request: SubmitRequest, parent: TaskRow | None) -> str | None:
    if request.fairness_key is None and parent is not None:
        return parent.fairness_key
    return request.fairness_key


def _tags(submission: Submission, parent: TaskRow | None) -> tuple[str, ...]:
    if submission.replayed_tags:
        return submission.replayed_tags
    parent_tags = () if parent is None else decode_tags(parent.tags)
    return tags_of_child(parent_tags, submission.request.tags)


def _build_task(
    tx: Tx, submission: Submission, priority: int, parent: TaskRow | None, debounce_group: OpenGroup | None
) -> TaskView:
    request = submission.request
    available_at, deadline_at = resolve_times(
        request, tx.now_us, debounce_group, enqueued_at=submission.periods_start_at
    )
    if submission.is_followed:
        called_at = time_of_call(tx.now_us, submission.enqueued_at)
        available_at = max(available_at, held_until(request, tx.now_us, debounce_group, called_at, deadline_at))
    return TaskView(
        task_id=submission.recovered_id or new_task_id(submission, tx.now_us),
        queue_id=request.queue_id,
        handler=request.handler,
        handler_version=request.handler_version,
        payload_version=request.payload_version,
        payload=request.payload,
        priority=priority,
        state=TaskState.READY if available_at <= tx.now_us else TaskState.SCHEDULED,
        available_at=available_at,
        deadline_at=deadline_at,
        resource_key=request.resource_key,
        plan_id=submission.plan_id,
        parent_task_id=request.parent_task_id,
        created_at=tx.now_us,
        updated_at=tx.now_us,
        retry=request.retry,
        sequence_continues=request.sequence_on_failure == CONTINUE or None,  # The column is true or NULL.
        is_sensitive=request.sensitive or (parent is not None and parent.is_sensitive),
        tags=_tags(submission, parent),
        **stored_options(request, fairness_key=_fairness_key(request, parent)),
    )


def snapshot_reader(tx: Tx, principal: Principal, candidates: Sequence[Candidate]) -> Callable[[], Snapshot]:
    """Lets the snapshot's first queries share the transaction's next round trip. The result reads the rest."""
    namespace_id = principal.namespace_id
    submissions = [candidate.submission for candidate in candidates]
    # Each kind of request, or operation, has its own idempotency keys. A transaction's submissions are all of one kind.
    operation = submissions[0].operation
    keys = [submission.key for submission in submissions]
    requests = [submission.request for submission in submissions]
    outbox_times = [submission.enqueued_at for submission in submissions if submission.enqueued_at is not None]
    cancels = StandingCancels(namespace_id, min(outbox_times, default=None))
    queries = {
        "credential": current_query(tx, principal),
        "records": duplicates.records_query(tx, namespace_id, operation, keys),
        "queues": _queues_query(namespace_id, {request.queue_id for request in requests}, cancels),
    }
    resource_keys = {request.resource_key for request in requests if request.resource_key is not None}
    if resource_keys:
        queries["resource_refs"] = _resource_refs_query(tx, namespace_id, resource_keys)
    # These queries make the read of the records wait for uncommitted requests with the same keys.
    locks = duplicates.lock_queries(tx, namespace_id, operation, keys)
    results = tx.send_ahead(*locks, *queries.values())
    return lambda: read_snapshot(tx, candidates, dict(zip(queries, results()[len(locks) :], strict=True)), cancels)


def read_snapshot(
    tx: Tx, candidates: Sequence[Candidate], rows: Mapping[str, Sequence[tuple[Any, ...]]], cancels: StandingCancels
) -> Snapshot:

    current = principal_of(tx, rows["credential"])  # This also sets `tx.now_us`.
    records = {record.key: record for record in map(duplicates.Record._make, rows["records"])}
    queues = {queue.queue_id: queue for queue in map(QueueRow._make, rows["queues"])}
    if any(queue.has_standing_cancels for queue in queues.values()):
        cancels.load(tx)
    may_be_new = [
        submission
        for submission, validation_error in candidates
        if validation_error is None and submission.key not in records
    ]
    allowed_queues = {queue_id for queue_id in queues if current.in_scope(queue_id)}
    allowed = [submission for submission in may_be_new if submission.request.queue_id in allowed_queues]
    parent_ids = {new.request.parent_task_id for new in may_be_new if new.request.parent_task_id is not None}
    merges = Merges(tx, allowed, also_lock=parent_ids)
    return Snapshot(
        principal=current,
        records=records,
        queues=queues,
        resource_refs=dict(rows.get("resource_refs", ())),
        parents={task_id: row for task_id, row in merges.locked_tasks.items() if task_id in parent_ids},
        merges=merges,
        cancels=cancels,
        sequence_room=sequence_places.SequenceRoom(tx),
    )


def _queues_query(namespace_id: str, queue_ids: Collection[str], cancels: StandingCancels) -> Query:
    has_cancels, params = cancels.exists_sql()
    sql = (
        "SELECT q.queue_id, q.default_priority, q.max_unfinished, q.unfinished, a.max_unfinished, a.unfinished,"
        f" q.deleted_at, {has_cancels}"
        " FROM orbit_queue q JOIN orbit_application a ON a.application_id = q.application_id"
        f" WHERE q.queue_id IN ({dialect.placeholders(queue_ids)}) AND q.namespace_id = %s"
    )
    return Preparable(sql), [*params, *queue_ids, namespace_id]


def _resource_refs_query(tx: Tx, namespace_id: str, resource_keys: Collection[str]) -> Query:
    index = tx.dialect.force_unique_index("resource_key_unique")
    return (
        f"SELECT resource_key, resource_ref FROM orbit_resource_key{index}"
        f" WHERE namespace_id = %s AND resource_key IN ({dialect.placeholders(resource_keys)})",
        [namespace_id, *resource_keys],
    )
