"""Decides whether each submission is a duplicate, joins an unfinished task, is a new task or is refused."""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from tasks_app import errors
from tasks_app.contract.limits import decode_tags, tags_of_child
from tasks_app.contract.task_fields import stored_options
from tasks_app.databases import dialect
from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import Tx
from tasks_app.domain.cancels import standing_cancels
from tasks_app.domain.cancels.standing_cancels import StandingCancel, keys_caused_by_cancel
from tasks_app.domain.core.records import inquiry_rows
from tasks_app.domain.core.records.rows import TaskRow, lock
from tasks_app.domain.core.submission import duplicates, old_placeholders
from tasks_app.domain.core.submission.values import (
    Accepted,
    Candidate,
    KeyTaken,
    NewTask,
    Outcome,
    Receipt,
    Submission,
)
from tasks_app.domain.merging import overlaps
from tasks_app.domain.merging.debounce_groups import DebounceGroups, lock_debounce_groups
from tasks_app.domain.merging.unique_keys import UniqueKeys, lock_unique_keys, new_task_id
from tasks_app.domain.queries.reads import TaskView
from tasks_app.domain.sequences import sequence_places
from tasks_app.domain.sequences.sequence_places import SequenceRoom
from tasks_app.domain.tenants.credentials import Principal, current_query, principal_of
from tasks_app.domain.tenants.queues import queue_deleted
from tasks_app.domain.workflows import new_children
from tasks_app.domain.workflows.children import is_flow
from tasks_app.domain.workflows.trees import cancel_of_late_child
from tasks_app.errors import OrbitError
from tasks_app.rules.submission_request import (
    CONTINUE,
    OpenGroup,
    SubmitRequest,
    resolve_times,
    semantic_fault,
    time_fault,
    time_of_call,
)
from tasks_app.states import Policy, RetryMode, TaskState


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
        """Returns the error if no further task fits. This only avoids writes: the guarded counter updates decide."""
        if self.max_unfinished is not None and self.unfinished + added_to_queue >= self.max_unfinished:
            return errors.QueueFull()
        limit = self.application_max_unfinished
        if limit is not None and self.application_unfinished + added_to_application >= limit:
            return errors.ApplicationFull()
        return None


class Snapshot(NamedTuple):
    principal: Principal
    records: Mapping[str, duplicates.Record]
    queues: Mapping[str, QueueRow]
    resource_refs: Mapping[str, int]
    parents: Mapping[str, TaskRow]  # locked
    debounce_groups: DebounceGroups  # locked; `admit` adds the new tasks to them
    unique_keys: UniqueKeys  # locked; `admit` adds the new tasks and the joined submissions to them
    cancels: Sequence[StandingCancel]
    sequence_room: SequenceRoom


def to_candidates(principal: Principal, submissions: Sequence[Submission]) -> list[Candidate]:
    return [
        Candidate(submission, semantic_fault(submission.request, principal.policy) or submission.earlier_refusal)
        for submission in map(old_placeholders.converted, submissions)
    ]


def admit(tx: Tx, snapshot: Snapshot, candidates: Sequence[Candidate]) -> tuple[list[Outcome], list[NewTask]]:
    """Returns the outcomes of the first candidates, and the tasks to insert for them.

    It stops early, and leaves the remaining candidates to another transaction, at a candidate that:

    - repeats the idempotency key of an earlier candidate,
    - no longer fits a quota because of the earlier candidates, or
    - follows a refused candidate of its own sequence.

    In the first two cases, the outcome depends on whether this transaction commits.
    """
    outcomes: list[Outcome] = []
    new_by_key: dict[str, NewTask] = {}
    refused_with_unused_key: list[Submission] = []
    added_by_queue: Counter[str] = Counter()
    for candidate in candidates:
        submission = candidate.submission
        if submission.key in new_by_key or submission.key in snapshot.unique_keys.joined:
            break
        # Debounce groups need no such check: they have one queue, whose quota refuses the next call too.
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
            snapshot.unique_keys.joined[submission.key] = submission, accepted.receipt
        elif accepted.task is not None:
            if accepted.after_insert is not None:
                submission = replace(submission, after_insert=accepted.after_insert)
            proposed = NewTask(submission, accepted.task, accepted.canceled_by)
            new = _note_new_task(tx, snapshot, proposed, accepted.receipt, added_by_queue)
            if new is None:  # It fits only if the earlier candidates do not commit, so a later call decides.
                break
            new_by_key[submission.key] = new
        outcomes.append(accepted)

    # Reading an absent key locks nothing, so a concurrent request may have committed the same key since. A submission
    # that was refused, for example because that request filled the queue, is then a duplicate instead.
    if duplicates.any_committed(tx, snapshot.principal.namespace_id, refused_with_unused_key):
        raise KeyTaken
    return outcomes, list(new_by_key.values())


def _note_new_task(
    tx: Tx, snapshot: Snapshot, new: NewTask, receipt: Receipt, added_by_queue: Counter[str]
) -> NewTask | None:
    """Adds a task to its debounce group, its unique key and `added_by_queue`, so that later candidates see it.

    Returns the task to insert, or None if the earlier candidates have left no room for it under a quota.
    """
    submission, task, canceled_by = new
    if canceled_by is not None:
        snapshot.unique_keys.add(submission.request, receipt, ends_at_once=True)
        return new
    replaces_task = snapshot.debounce_groups.open_for(submission.request) is not None
    if new.has_expired:
        if replaces_task:  # An expired task can continue a debounce group, but begins none.
            snapshot.debounce_groups.add(new)
        return new

    if not replaces_task and not submission.ignores_quotas:
        added = added_by_queue[task.queue_id], added_by_queue.total()
        if _quota_error(snapshot, submission, *added) is not None:
            return None
        # The tasks behind its ancestors in a sequence do not count against it, so the counter updates must not refuse
        # it.
        if snapshot.queues[task.queue_id].quota_error(*added) is not None:
            submission = replace(submission, uses_sequence_room=True)
        added_by_queue[task.queue_id] += 1
    new = NewTask(_with_inherited_token(tx, snapshot, submission), task)
    snapshot.debounce_groups.add(new)
    snapshot.unique_keys.add(submission.request, receipt, ends_at_once=False, may_borrow=submission.resumes_sequence)
    # Work that may have run before a restore, and is not safe to repeat, becomes UNKNOWN on arrival.
    is_in_doubt = new.submission.restored_at and task.retry.mode != RetryMode.SAFE
    if is_in_doubt and task.state is TaskState.READY:
        snapshot.unique_keys.note_unknown(task.task_id)
    return new


def _decide(tx: Tx, snapshot: Snapshot, candidate: Candidate) -> Accepted:
    """The order of the steps determines which error a client gets if several apply."""
    submission = candidate.submission
    request = submission.request
    snapshot.principal.require(submission.action)

    receipt = _earlier_receipt(tx, snapshot, submission)
    if receipt is not None:
        return Accepted(receipt, task=None)

    _raise_if_error(candidate.validation_error)
    _require_queue(snapshot, request)
    _require_unused_key(snapshot, submission)
    debounce_group = snapshot.debounce_groups.open_for(request)
    _raise_if_error(time_fault(request, time_of_call(tx.now_us, submission.periods_start_at), debounce_group))
    _require_parent_in_scope(snapshot, request)
    parent = _require_running_parent(tx, snapshot, submission)
    inherited = new_children.match(tx, snapshot.principal, parent, submission)
    if inherited.receipt is not None:
        return Accepted(inherited.receipt, task=None)
    sequence_places.require_other_key_than_ancestors(request, parent)

    task = _build_task(tx, submission, _priority(snapshot, request, parent), parent, debounce_group)
    tree_cancel = None if request.undo else cancel_of_late_child(parent)
    canceled_by = submission.canceled_by or tree_cancel or _covering_cancel(snapshot, submission, task)
    receipt = snapshot.unique_keys.receipt_to_join(submission, is_canceled=canceled_by is not None)
    if receipt is not None:
        return Accepted(receipt, task=None, has_joined=True)
    task = _delayed_for_stopping_task(tx, snapshot, request, task)
    if submission.before_insert is not None:
        submission.before_insert(tx, task)
    _raise_if_error(snapshot.unique_keys.refusal(tx, submission))
    # A task needs no room under a quota if it replaces a debounced task, or if it ends on arrival.
    adds_unfinished_task = debounce_group is None and canceled_by is None and not NewTask(submission, task).has_expired
    if adds_unfinished_task and not submission.ignores_quotas:
        _raise_if_error(_quota_error(snapshot, submission))
    receipt = Receipt(task.task_id, task.queue_id, task.created_at, deduplicated=False)
    return Accepted(receipt, task, canceled_by, after_insert=inherited.link)


def _delayed_for_stopping_task(tx: Tx, snapshot: Snapshot, request: SubmitRequest, task: TaskView) -> TaskView:
    if not snapshot.unique_keys.must_wait(request):
        return task
    available_at = max(task.available_at, overlaps.next_check_at(tx.now_us, task.deadline_at))
    return replace(task, state=TaskState.SCHEDULED, available_at=available_at)


def _quota_error(
    snapshot: Snapshot, submission: Submission, added_to_queue: int = 0, added_to_application: int = 0
) -> OrbitError | None:
    queue = snapshot.queues[submission.request.queue_id]
    if queue.quota_error(added_to_queue, added_to_application) is None:
        return None
    room = snapshot.sequence_room.of(submission)
    return queue.quota_error(added_to_queue - room.in_queue, added_to_application - room.in_application)


def _with_inherited_token(tx: Tx, snapshot: Snapshot, submission: Submission) -> Submission:
    """Passes on the mark of the submitting task, if that may have run before a restore."""
    if submission.request.restore_token is not None:
        # A recovery marks only tasks whose tokens are below its own time, so a token must not be in the future.
        token = min(int(submission.request.restore_token), tx.now_us)
        return replace(submission, restored_at=max(token, submission.restored_at))
    parent = snapshot.parents.get(submission.request.parent_task_id or "")
    # A recovery has already decided whether a lost child may have run.
    if parent is None or parent.restored_at is None or submission.recovered_id is not None:
        return submission
    return replace(submission, restored_at=parent.restored_at)


def _covering_cancel(snapshot: Snapshot, submission: Submission, task: TaskView) -> StandingCancel | None:
    if submission.enqueued_at is None:
        return None
    if submission.request.delay_ms:  # A cancel of scheduled tasks covers it even if its delay has passed since.
        task = replace(task, state=TaskState.SCHEDULED)
    namespace_ids = [snapshot.principal.namespace_id]
    keys = {task.task_id: submission.key}
    for cancel in snapshot.cancels:
        if not cancel.covers(task, submission.enqueued_at):
            continue
        # A task that exists only as a consequence of this cancel, such as a follow-up task, is not canceled by it.
        is_caused_by_cancel = bool(keys_caused_by_cancel(namespace_ids, cancel.criteria, keys))
        if not is_caused_by_cancel:
            return cancel
    return None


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


def _require_parent_in_scope(snapshot: Snapshot, request: SubmitRequest) -> None:
    """Raises PermissionDenied for a parent out of scope. A parent waits for its children, so adding one changes it."""
    parent = snapshot.parents.get(request.parent_task_id or "")
    principal = snapshot.principal
    if parent is not None and parent.namespace_id == principal.namespace_id and not principal.in_scope(parent.queue_id):
        message = "the parent's queue is outside the credential's scope"
        raise errors.PermissionDenied.about("parent_task_id", "outside the credential's scope", message)


def _require_running_parent(tx: Tx, snapshot: Snapshot, submission: Submission) -> TaskRow | None:
    request = submission.request
    if request.parent_task_id is None:
        return None
    parent = snapshot.parents.get(request.parent_task_id)
    if parent is not None and submission.recovered_id is not None:
        return parent  # The restore has erased the attempt that submitted the child.
    if parent is None or not _may_publish(tx, snapshot.principal, parent, request):
        reason = "is not the current token of a running parent"
        message = "the parent is not running under this fencing token"
        raise errors.FailedPrecondition.about("parent_fencing_token", reason, message)
    if parent.cancel_requested_at is not None and is_flow(parent.namespace_id, parent.task_id):
        message = "the parent is a flow that is being canceled"
        raise errors.FailedPrecondition.about("parent_task_id", "is being canceled", message)
    return parent


def _may_publish(tx: Tx, principal: Principal, parent: TaskRow, request: SubmitRequest) -> bool:
    """Whether the token is that of a running attempt, or of atomic work whose children an inquiry submits."""
    if parent.namespace_id != principal.namespace_id or str(parent.fencing_token) != request.parent_fencing_token:
        return False
    if parent.state is TaskState.RUNNING:
        return parent.has_lease(tx.now_us)
    return inquiry_rows.is_commit_in_question(parent)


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
        sequence_continues=request.sequence_on_failure == CONTINUE or None,
        is_sensitive=request.sensitive or (parent is not None and parent.is_sensitive),
        tags=_tags(submission, parent),
        **stored_options(request, fairness_key=_fairness_key(request, parent)),
    )


def read_snapshot(tx: Tx, principal: Principal, candidates: Sequence[Candidate]) -> Snapshot:
    namespace_id = principal.namespace_id
    submissions = [candidate.submission for candidate in candidates]
    operation = submissions[0].operation
    keys = [submission.key for submission in submissions]
    requests = [submission.request for submission in submissions]
    outbox_times = [submission.enqueued_at for submission in submissions if submission.enqueued_at is not None]
    first_enqueued_at = min(outbox_times, default=None)
    queries = {
        "credential": current_query(tx, principal),
        "records": duplicates.records_query(tx, namespace_id, operation, keys),
        "queues": _queues_query(namespace_id, {request.queue_id for request in requests}, first_enqueued_at),
    }
    resource_keys = {request.resource_key for request in requests if request.resource_key is not None}
    if resource_keys:
        queries["resource_refs"] = _resource_refs_query(tx, namespace_id, resource_keys)
    # These queries make the read of the records wait for uncommitted requests with the same keys.
    locks = duplicates.lock_queries(tx, namespace_id, operation, keys)
    results = tx.queries(*locks, *queries.values())
    rows = dict(zip(queries, results[len(locks) :], strict=True))

    current = principal_of(tx, rows["credential"])  # This also sets `tx.now_us`.
    records = {record.key: record for record in map(duplicates.Record._make, rows["records"])}
    queues = {queue.queue_id: queue for queue in map(QueueRow._make, rows["queues"])}
    cancels: list[StandingCancel] = []
    if first_enqueued_at is not None and any(queue.has_standing_cancels for queue in queues.values()):
        cancels = [
            StandingCancel.from_row(*row) for row in tx.rows(*standing_cancels.query(namespace_id, first_enqueued_at))
        ]
    may_be_new = [
        submission
        for submission, validation_error in candidates
        if validation_error is None and submission.key not in records
    ]
    allowed_queues = {queue_id for queue_id in queues if current.in_scope(queue_id)}
    parents, debounce_groups, unique_keys = _lock_related(tx, may_be_new, allowed_queues)
    return Snapshot(
        principal=current,
        records=records,
        queues=queues,
        resource_refs=dict(rows.get("resource_refs", ())),
        parents=parents,
        debounce_groups=debounce_groups,
        unique_keys=unique_keys,
        cancels=cancels,
        sequence_room=SequenceRoom(tx),
    )


def _queues_query(namespace_id: str, queue_ids: Collection[str], enqueued_at: int | None) -> Query:
    has_cancels, params = standing_cancels.exists(namespace_id, enqueued_at)
    return (
        "SELECT q.queue_id, q.default_priority, q.max_unfinished, q.unfinished, a.max_unfinished, a.unfinished,"
        f" q.deleted_at, {has_cancels}"
        " FROM orbit_queue q JOIN orbit_application a ON a.application_id = q.application_id"
        f" WHERE q.queue_id IN ({dialect.placeholders(queue_ids)}) AND q.namespace_id = %s",
        [*params, *queue_ids, namespace_id],
    )


def _resource_refs_query(tx: Tx, namespace_id: str, resource_keys: Collection[str]) -> Query:
    index = tx.dialect.force_unique_index("resource_key_unique")
    return (
        f"SELECT resource_key, resource_ref FROM orbit_resource_key{index}"
        f" WHERE namespace_id = %s AND resource_key IN ({dialect.placeholders(resource_keys)})",
        [namespace_id, *resource_keys],
    )


def _lock_related(
    tx: Tx, submissions: Sequence[Submission], allowed_queues: Collection[str]
) -> tuple[Mapping[str, TaskRow], DebounceGroups, UniqueKeys]:
    """Locks the unique keys, the debounce groups, and then the parents and the groups' tasks together."""
    allowed = [submission for submission in submissions if submission.request.queue_id in allowed_queues]
    unique_keys = lock_unique_keys(tx, allowed)
    groups = lock_debounce_groups(tx, [submission.request for submission in allowed])
    requests = [submission.request for submission in submissions]
    parent_ids = {request.parent_task_id for request in requests if request.parent_task_id is not None}
    tasks = lock(tx, parent_ids | {group.task_id for group in groups})
    if groups or unique_keys.has_locks:
        # The previous task of a group or key may have been created, or have ended, after we read the clock.
        ((now_us,),) = tx.rows(*tx.now_query())
        tx.set_now(now_us, again=True)
    parents = {task_id: row for task_id, row in tasks.items() if task_id in parent_ids}
    return parents, DebounceGroups(groups, tasks), unique_keys
