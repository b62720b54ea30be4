"""Accepts submitted tasks.

Every way to create a task (submit, batch item, replay, plan firing) goes through `accept_some`. It validates what does
not depend on the time, and then does the following in one transaction:

1. Check the credential and its scope again.
2. Return the earlier receipt if the idempotency key is known.
3. Check the times and the parent task.
4. Insert the task, its idempotency record, its event and its audit entry (`inserts.py`).
5. Update the quota counters.

A caller gets a receipt only after that transaction has committed.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from django.db import IntegrityError

from tasks_app import errors, ids
from tasks_app.databases import crash_points, dialect
from tasks_app.databases.transactions import CommitOutcomeUnknown, Query, Refused, Tx, run_transaction, violated
from tasks_app.domain.audit import Actor
from tasks_app.domain.tasks import registry
from tasks_app.domain.tasks.children import is_flow
from tasks_app.domain.tasks.inserts import NewTask, insert_tasks
from tasks_app.domain.tasks.reads import TaskView
from tasks_app.domain.tasks.registry import Handler
from tasks_app.domain.tasks.rows import TaskRow, lock
from tasks_app.domain.tenants.credentials import Principal, authorize, current_query, principal_of
from tasks_app.errors import OrbitError
from tasks_app.limits import PAYLOAD_BYTES_MAX
from tasks_app.models import IdempotencyRecord, Operation
from tasks_app.observability import telemetry
from tasks_app.rules.submission_request import SubmitRequest, resolve_times, semantic_fault, time_fault
from tasks_app.states import Action, Policy, TaskState


@dataclass(frozen=True, slots=True)
class Submission:
    """A request to accept one task. `operation` and `key` identify it, and `digest` is the hash of its content."""

    key: str
    request: SubmitRequest
    digest: bytes
    actor: Actor | None = None  # for the audit entry; None: the credential
    operation: Operation = Operation.TASK_SUBMIT
    action: Action = Action.TASKS_SUBMIT
    replayed_from: str | None = None
    plan_id: str | None = None
    traceparent: str | None = None
    # Hooks that run in the same transaction, except for a duplicate. `before_rows` runs while only the key is locked.
    # An error that it raises refuses the submission.
    before_rows: Callable[[Tx, TaskView], None] | None = None
    after_rows: Callable[[Tx, TaskView], None] | None = None
    handler_ref: int | None = None  # overrides the handler's reference, for a replay that inherits recorded steps


@dataclass(frozen=True, slots=True)
class Receipt:
    """The response to a submit. It stays the same for as long as the idempotency key is kept."""

    task_id: str
    queue_id: str
    created_at: int
    deduplicated: bool
    revision: str = "1"


@dataclass(frozen=True, slots=True)
class Accepted:
    """An accepted submission. `task` is None for a duplicate, because the task may have changed since."""

    receipt: Receipt
    task: TaskView | None


Outcome = Accepted | OrbitError


class _Checked(NamedTuple):
    """A submission, with the validation error that was found before the transaction began, if any."""

    submission: Submission
    fault: OrbitError | None


def accept(principal: Principal, submission: Submission) -> Accepted:
    """Accepts a task, or returns the earlier receipt if its idempotency key is known.

    Two concurrent calls with the same key create one task: the second waits for the first, and creates the task only if
    the first rolls back. Raises a domain error for a refusal (nothing is written), and Unavailable if the outcome is
    unknown.
    """
    (outcome,) = accept_some(principal, [submission])
    if isinstance(outcome, OrbitError):
        raise outcome
    return outcome


def accept_some(principal: Principal, submissions: Sequence[Submission]) -> list[Outcome]:
    """Accepts the first submissions, at least one, in one transaction, and returns an outcome for each of those.

    It stops when the payloads would not fit into one packet, or when an outcome depends on an earlier one (a repeated
    key, or a quota that is nearly used up). Call it again with the rest.

    All submissions must have the same operation, and one with `before_rows` must be the only one. A database error is
    raised, because it says nothing about any single submission.
    """
    checked = [_Checked(one, semantic_fault(one.request, principal.policy)) for one in _prefix_that_fits(submissions)]
    try:
        outcomes = _accept_with_retries(principal, checked)
    except CommitOutcomeUnknown:
        return [errors.Unavailable() for _ in checked]
    for outcome in outcomes:
        if isinstance(outcome, OrbitError):
            telemetry.REJECTED.labels(code=outcome.code).inc()
        else:
            telemetry.ACCEPTED.labels(deduplicated=str(outcome.receipt.deduplicated).lower()).inc()
    return outcomes


def _prefix_that_fits(submissions: Sequence[Submission]) -> Sequence[Submission]:
    """Returns the first submissions whose payloads together are within the size limit of a single payload."""
    size = 0
    for count, submission in enumerate(submissions):
        size += len(submission.request.payload.encode("utf-8"))
        if count and size > PAYLOAD_BYTES_MAX:
            return submissions[:count]
    return submissions


class _AllRefused(Refused):
    """Rolls back a transaction in which every submission was refused."""

    def __init__(self, outcomes: list[Outcome]) -> None:
        super().__init__()
        self.outcomes = outcomes


class _KeyTaken(Exception):
    """Another request committed one of the keys after this transaction had read them. It must run again."""


class _ReferencesMissing(Exception):
    """These handlers and resource keys must be registered before the transaction runs again."""

    def __init__(self, handlers: Sequence[Handler], keys: Sequence[str]) -> None:
        super().__init__()
        self.handlers = handlers
        self.keys = keys


def _accept_with_retries(principal: Principal, checked: Sequence[_Checked]) -> list[Outcome]:
    """Runs the transaction until it gives an outcome for at least the first submission.

    Only an exception rolls a transaction back, so each reason to run it again is one:

    - A concurrent request committed one of the keys. The next try finds its receipt.
    - A handler or resource key is new. It is registered in a transaction of its own first.
    - The transaction as a whole was refused. The next try has only the first submission, which then gets its own
      outcome. The caller of `accept_some` submits the rest again.

    A COMMIT that gets no reply is not retried here: `_resolve_unknown_commit` finds out what happened.
    """
    while True:
        try:
            outcomes = _try_accept(principal, checked, on_unknown=partial(_resolve_unknown_commit, principal, checked))
        except _KeyTaken:
            continue
        except _ReferencesMissing as missing:
            registry.register(principal.namespace_id, missing.handlers, missing.keys)
        except IntegrityError as error:
            # Another request with the same key committed while this one waited: the next try returns its receipt.
            if not violated(error, "idempotency_key_unique"):
                raise
        except OrbitError as refusal:
            # The credential is no longer valid, or another request used up a quota. Retry the first one alone.
            if len(checked) == 1:
                return [refusal]
            checked = checked[:1]
        else:
            if any(isinstance(outcome, Accepted) for outcome in outcomes):
                crash_points.point("accept.committed")
            return outcomes


def _try_accept(
    principal: Principal, checked: Sequence[_Checked], on_unknown: Callable[[], list[Outcome]] | None = None
) -> list[Outcome]:
    """Runs one transaction and returns the outcomes. It is rolled back if every submission is refused."""
    try:
        return run_transaction(lambda tx: _accept_in(tx, principal, checked), on_unknown=on_unknown)
    except _AllRefused as refused:
        return refused.outcomes


def _resolve_unknown_commit(principal: Principal, checked: Sequence[_Checked]) -> list[Outcome]:
    """Submits again after a COMMIT got no reply. The locking read of the keys waits for the lost transaction to end.

    The tasks may exist, so a caller who has lost access since then must not be told that they were refused.
    """
    try:
        outcomes = _try_accept(principal, checked)
    except errors.Unauthenticated as error:
        raise CommitOutcomeUnknown from error
    return [errors.Unavailable() if isinstance(outcome, errors.PermissionDenied) else outcome for outcome in outcomes]


def _accept_in(tx: Tx, principal: Principal, checked: Sequence[_Checked]) -> list[Outcome]:
    """Checks each submission and inserts the new tasks. Raises _AllRefused if there is nothing to commit."""
    snapshot = _read_snapshot(tx, principal, checked)
    outcomes: list[Outcome] = []
    new: dict[str, tuple[Submission, TaskView]] = {}  # by key
    taken: Counter[str] = Counter()  # by queue
    for submission, fault in checked:
        if submission.key in new:
            break
        try:
            accepted = _check_submission(tx, snapshot, submission, fault)
        except OrbitError as refusal:
            outcomes.append(refusal)
            continue
        if (task := accepted.task) is not None:
            if snapshot.queues[task.queue_id].refusal(taken[task.queue_id], len(new)) is not None:
                break
            taken[task.queue_id] += 1
            new[submission.key] = (submission, task)
        outcomes.append(accepted)
    _recheck_refused_keys(tx, snapshot, checked, outcomes)
    if all(isinstance(outcome, OrbitError) for outcome in outcomes):
        raise _AllRefused(outcomes)
    if new:
        _insert(tx, snapshot, list(new.values()))
        for submission, task in new.values():
            if submission.after_rows is not None:
                submission.after_rows(tx, task)
        crash_points.point("accept.before_commit")
    return outcomes


def _recheck_refused_keys(
    tx: Tx, snapshot: "_Snapshot", checked: Sequence[_Checked], outcomes: Sequence[Outcome]
) -> None:
    """Raises _KeyTaken if another request has committed the key of a refused submission in the meantime.

    A locking read of an absent key locks nothing. The concurrent request may even have caused the refusal, for example
    by taking the last place in the queue.
    """
    if not tx.is_mysql:
        return  # SQLite has one writer at a time
    refused = [one for (one, _), outcome in zip(checked, outcomes, strict=False) if isinstance(outcome, OrbitError)]
    if keys := [one.key for one in refused if one.key not in snapshot.records]:
        records = IdempotencyRecord.objects.filter(namespace_id=snapshot.principal.namespace_id)
        if records.filter(operation=refused[0].operation, idempotency_key__in=keys).exists():
            raise _KeyTaken


class _Queue(NamedTuple):
    default_priority: int | None
    max_unfinished: int | None
    unfinished: int
    application_max_unfinished: int | None
    application_unfinished: int

    def refusal(
        self, taken: int = 0, taken_of_application: int = 0
    ) -> errors.QueueFull | errors.ApplicationFull | None:
        """Returns the quota error, if any. This check only avoids writes: the guarded counter updates decide."""
        if self.max_unfinished is not None and self.unfinished + taken >= self.max_unfinished:
            return errors.QueueFull()
        limit = self.application_max_unfinished
        if limit is not None and self.application_unfinished + taken_of_application >= limit:
            return errors.ApplicationFull()
        return None


class _Record(NamedTuple):
    """An idempotency record: the content that a key was first used with, and the task that it created."""

    key: str
    digest: bytes
    task_id: str
    queue_id: str
    created_at: int


class _Snapshot(NamedTuple):
    """The rows that a transaction has read in order to check its submissions."""

    principal: Principal
    records: Mapping[str, _Record]  # by idempotency key
    queues: Mapping[str, _Queue]
    resources: Mapping[str, int]  # resource key -> resource_ref
    parents: Mapping[str, TaskRow]  # locked


def _read_snapshot(tx: Tx, principal: Principal, checked: Sequence[_Checked]) -> _Snapshot:
    """Reads in one round trip, plus one to lock the parent tasks if there are any. Raises Unauthenticated."""
    namespace_id, submissions = principal.namespace_id, [submission for submission, _ in checked]
    queue_ids = {one.request.queue_id for one in submissions}
    queues_sql = (
        "SELECT q.queue_id, q.default_priority, q.max_unfinished, q.unfinished, a.max_unfinished, a.unfinished"
        " FROM orbit_queue q JOIN orbit_application a ON a.application_id = q.application_id"
        f" WHERE q.queue_id IN ({dialect.placeholders(queue_ids)}) AND q.namespace_id = %s"
    )
    queries = [
        current_query(tx, principal),
        _records_query(tx, namespace_id, submissions[0].operation, [one.key for one in submissions]),
        (queues_sql, [*queue_ids, namespace_id]),
    ]
    if keys := {one.request.resource_key for one in submissions} - {None}:
        sql = "SELECT resource_key, resource_ref FROM orbit_resource_key WHERE namespace_id = %s AND resource_key IN"
        queries.append((f"{sql} ({dialect.placeholders(keys)})", [namespace_id, *keys]))
    credentials, records, queues, *resources = tx.queries(*queries)
    by_key = {record.key: record for record in map(_Record._make, records)}
    parent_ids = {one.request.parent_task_id for one, fault in checked if fault is None and one.key not in by_key}
    return _Snapshot(
        principal=principal_of(tx, credentials),
        records=by_key,
        queues={queue_id: _Queue(*columns) for queue_id, *columns in queues},
        resources=dict(resources[0]) if resources else {},
        parents=lock(tx, [parent_id for parent_id in parent_ids if parent_id is not None]),
    )


def _check_submission(tx: Tx, snapshot: _Snapshot, submission: Submission, fault: OrbitError | None) -> Accepted:
    """Returns the earlier receipt for a duplicate, or the task to insert. Raises the error that refuses it."""
    request, principal = submission.request, snapshot.principal
    principal.require(submission.action)
    record = snapshot.records.get(submission.key)
    if record is not None and (receipt := _receipt_of(principal, record, submission.digest)) is not None:
        return Accepted(receipt, None)
    # Errors are reported in this order: an invalid request, its queue, an idempotency conflict.
    if fault is not None:
        raise fault
    queue = snapshot.queues.get(request.queue_id)
    if queue is None:
        raise errors.NotFound.about("queue_id", "no such queue", "no such queue")
    principal.require_queue(request.queue_id)
    if record is not None:
        holder = {"task_id": record.task_id} if principal.in_scope(record.queue_id) else {}
        raise errors.IdempotencyConflict.about("idempotency_key", "was used with other content", **holder)
    if (fault := time_fault(request, tx.now_us)) is not None:
        raise fault
    _require_parent_in_scope(snapshot, request)
    parent = _require_running_parent(tx, snapshot, request)
    task = _new_task(tx, submission, _priority(snapshot, request, parent))
    if submission.before_rows is not None:
        submission.before_rows(tx, task)
    if (fault := queue.refusal()) is not None:
        raise fault
    return Accepted(Receipt(task.task_id, task.queue_id, task.created_at, deduplicated=False), task)


def find_receipt(
    principal: Principal, *, operation: Operation, action: Action, key: str, digest: bytes
) -> Receipt | None:
    """Returns the receipt for this key and content, if any. Use it when the request cannot be rebuilt."""

    def run(tx: Tx) -> Receipt | None:
        caller = authorize(tx, principal, action)
        row = tx.row(*_records_query(tx, caller.namespace_id, operation, [key]))
        return None if row is None else _receipt_of(caller, _Record._make(row), digest)

    return run_transaction(run)


def _records_query(tx: Tx, namespace_id: str, operation: Operation, keys: Sequence[str]) -> Query:
    """Selects idempotency records with a lock, and so waits for a transaction that is writing one of the keys."""
    # Through any other index it would wait for unrelated keys.
    index = dialect.force_index(tx.connection, "idempotency_key_unique") if tx.is_mysql else ""
    return (
        f"SELECT idempotency_key, digest, task_id, queue_id, created_at FROM orbit_idempotency_record{index}"
        f" WHERE namespace_id = %s AND operation = %s AND idempotency_key IN ({dialect.placeholders(keys)})"
        f"{dialect.for_update(tx.connection)}",
        [namespace_id, operation.value, *keys],
    )


def _receipt_of(principal: Principal, record: _Record, digest: bytes) -> Receipt | None:
    """Returns the record's receipt if the content matches. Raises PermissionDenied for a queue out of scope."""
    if bytes(record.digest) != digest:
        return None
    principal.require_queue(record.queue_id)
    return Receipt(record.task_id, record.queue_id, record.created_at, deduplicated=True)


def _require_parent_in_scope(snapshot: _Snapshot, request: SubmitRequest) -> None:
    """A parent waits for its children, so adding one is a change to the parent. Raises PermissionDenied."""
    parent, principal = snapshot.parents.get(request.parent_task_id or ""), snapshot.principal
    if parent is not None and parent.namespace_id == principal.namespace_id and not principal.in_scope(parent.queue_id):
        message = "the parent's queue is outside the credential's scope"
        raise errors.PermissionDenied.about("parent_task_id", "outside the credential's scope", message)


def _require_running_parent(tx: Tx, snapshot: _Snapshot, request: SubmitRequest) -> TaskRow | None:
    """Returns the parent task, or None if the request names none.

    Raises FailedPrecondition if the parent is not running under the given fencing token, or is a flow being canceled.
    """
    if request.parent_task_id is None:
        return None
    parent = snapshot.parents.get(request.parent_task_id)
    if (
        parent is None
        or parent.namespace_id != snapshot.principal.namespace_id
        or parent.state is not TaskState.RUNNING
        or str(parent.fencing_token) != request.parent_fencing_token
        or not parent.has_lease(tx.now_us)
    ):
        reason = "is not the current token of a running parent"
        message = "the parent is not running under this fencing token"
        raise errors.FailedPrecondition.about("parent_fencing_token", reason, message)
    if parent.cancel_requested_at is not None and is_flow(parent.namespace_id, parent.task_id):
        message = "the parent is a flow that is being canceled"
        raise errors.FailedPrecondition.about("parent_task_id", "is being canceled", message)
    return parent


def _priority(snapshot: _Snapshot, request: SubmitRequest, parent: TaskRow | None) -> int:
    """Returns the requested priority, or else that of the parent, the queue or the namespace."""
    if request.priority is not None:
        return request.priority
    if parent is not None:
        return parent.priority
    if snapshot.principal.policy is Policy.AGED:
        return 0
    of_queue = snapshot.queues[request.queue_id].default_priority
    return snapshot.principal.default_priority if of_queue is None else of_queue


def _new_task(tx: Tx, submission: Submission, priority: int) -> TaskView:
    request = submission.request
    available_at, deadline_at = resolve_times(request, tx.now_us)
    return TaskView(
        task_id=ids.new_id(tx.now_us),
        queue_id=request.queue_id,
        handler=request.handler,
        handler_version=request.handler_version,
        payload_version=request.payload_version,
        payload=request.payload,
        priority=priority,
        state=TaskState.READY if available_at <= tx.now_us else TaskState.SCHEDULED,
        available_at=available_at,
        deadline_at=deadline_at,
        attempt_timeout_ms=request.attempt_timeout_ms,
        resource_key=request.resource_key,
        plan_id=submission.plan_id,
        parent_task_id=request.parent_task_id,
        created_at=tx.now_us,
        updated_at=tx.now_us,
        retry=request.retry,
    )


def _insert(tx: Tx, snapshot: _Snapshot, new: Sequence[tuple[Submission, TaskView]]) -> None:
    """Inserts the accepted tasks. Raises _ReferencesMissing before anything is written."""
    handlers = _handler_refs_of(snapshot, [task for _, task in new])
    new_tasks = [
        NewTask(
            task=task,
            operation=submission.operation,
            key=submission.key,
            digest=submission.digest,
            actor=submission.actor or snapshot.principal.actor,
            traceparent=submission.traceparent,
            replayed_from=submission.replayed_from,
            handler_ref=submission.handler_ref or handlers[task.handler, task.handler_version],
            resource_ref=None if task.resource_key is None else snapshot.resources[task.resource_key],
        )
        for submission, task in new
    ]
    insert_tasks(tx, snapshot.principal, new_tasks, handlers)


def _handler_refs_of(snapshot: _Snapshot, tasks: Sequence[TaskView]) -> dict[Handler, int]:
    """Raises _ReferencesMissing for handlers that are not cached and resource keys that are not in the database."""
    wanted = {(task.handler, task.handler_version) for task in tasks}
    found = registry.cached_handler_refs(snapshot.principal.namespace_id, wanted)
    missing_handlers = wanted - found.keys()
    missing_keys = {task.resource_key for task in tasks if task.resource_key is not None} - snapshot.resources.keys()
    if missing_handlers or missing_keys:
        raise _ReferencesMissing(sorted(missing_handlers), sorted(missing_keys))
    return found
