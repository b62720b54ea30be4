"""Replays and dismisses tasks that ended without success.

A replay is submitted in the transaction that locks its original and sets `replayed_as`, so a task is replayed only
once. Unless it discards the steps, it *continues* the work of a *first task*: the original, or the task that the
original continued. That task's ID lets it find the children of earlier runs. A *correction* is an edit of the input.
"""

import hashlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from datetime import timedelta
from typing import Any, Final

from django.db.models import Exists, OuterRef, Q

from tasks_app import errors
from tasks_app.contract.limits import NO_SUCH_TASK, SKIPPING_NEEDS_STEPS, decode_tags
from tasks_app.contract.retries import NEVER, RetryPolicy, mode_of
from tasks_app.contract.task_fields import stored_options
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import (
    Tx,
    reading,
    run_idempotent_transaction,
    run_transaction,
)
from tasks_app.domain.audit import Actor
from tasks_app.domain.cancels.cancellation import add_cancel
from tasks_app.domain.core.attempts import history
from tasks_app.domain.core.ledger import restored, watches
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records import stopped
from tasks_app.domain.core.records.origins import origin_of
from tasks_app.domain.core.records.rows import TaskRow, lock, require_revision, require_visible, wrong_state
from tasks_app.domain.core.submission.duplicates import find_receipt
from tasks_app.domain.core.submission.registry import handler_refs
from tasks_app.domain.core.submission.submission import IfHeld, Receipt, Submission, accept, accept_some
from tasks_app.domain.core.submission.values import Accepted, BatchHooks, NewTask
from tasks_app.domain.merging import debounced_replays
from tasks_app.domain.queries.reads import TaskView
from tasks_app.domain.sequences import sequences
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.domain.workflows.inheritance import (
    NO_EDITS,
    Edits,
    any_has_records,
    copy_to_replay,
    has_entered_result,
    replay_steps_status,
)
from tasks_app.errors import OrbitError
from tasks_app.limits import (
    RETRY_ATTEMPTS_MAX,
)
from tasks_app.models import Attempt, Child, Operation, Step, StoppedWorkflow, Task, Wait
from tasks_app.rules.submission_request import CONTINUE, SubmitRequest, priority_range, unique_key_after_edit
from tasks_app.states import FINAL_STATES, NOT_STARTED, REPLAYABLE, Action, EventType, RetryMode, Steps, TaskState

_REPLAY_DIGEST_PREFIX: Final = b"orbit replay 1\n"  # must change if the canonical form changes
_NAMES_OTHER_REPLAY: Final = Q(replayed_as=None) | ~Q(replayed_as=OuterRef("pk"))
# Matches a replay that `undo` canceled: its original no longer names it. Replaying both would do the work twice.
WAS_UNDONE: Final = Q(
    Exists(Task.objects.filter(_NAMES_OTHER_REPLAY, pk=OuterRef("replayed_from"))),
    state=TaskState.CANCELED,
    replayed_from__isnull=False,
)
# Matches the tasks that can be replayed together. They have no key, sequence, parent or steps to pass on. Nor do they
# have an *uncounted* attempt, which is one that used up no retry, for example because it ended in a wait. Each of those
# has raised `max_attempts` by one, and a replay must not inherit that.
IS_ORDINARY: Final = Q(
    ~Exists(Child.objects.filter(child_id=OuterRef("pk"))),
    ~Exists(Step.objects.filter(task_id=OuterRef("pk"))),
    ~Exists(Wait.objects.filter(task_id=OuterRef("pk"))),
    ~Exists(Attempt.objects.filter(task_id=OuterRef("pk"), is_uncounted=True)),
    ~debounced_replays.HAS_DEBOUNCED_CALL,
    state__in=sorted(REPLAYABLE),
    replayed_as=None,
    unique_key=None,
    sequence_key=None,
    parent_task_id=None,
    restored_at=None,
)


def replay(
    principal: Principal,
    source_id: str,
    *,
    key: str,
    priority: int | None = None,
    delay_ms: int | None = None,
    steps: bool = True,
    edits: Edits = NO_EDITS,
    revision: int | None = None,
    reason: str | None = None,
    traceparent: str | None = None,
    actor: Actor | None = None,
    operation: Operation = Operation.TASK_REPLAY,
) -> Receipt:
    """Resubmits a task, by default with its payload, priority, steps and signals.

    Raises FailedPrecondition if its unique key is held or its debounce key has had a later call, and AlreadyExists if
    it was replayed with another `key`.
    """
    if edits.signal is not None and not steps:
        raise errors.InvalidArgument.field("signal", "cannot be corrected in a replay that discards all steps")
    if edits.skip_changed_calls and not steps:
        raise errors.InvalidArgument.field("skip_changed_calls", SKIPPING_NEEDS_STEPS)
    digest = _replay_digest(source_id, priority, delay_ms, edits, keeps_steps=steps)
    author = actor or principal.actor
    audit_data = edits.for_audit()
    if not steps:
        audit_data["steps_discarded"] = "all"

    def earlier_receipt(otherwise: OrbitError) -> Receipt:
        receipt = _find_receipt(principal, operation, key, digest)
        if receipt is None:
            raise otherwise
        return receipt

    own = Task.objects.filter(task_id=source_id, namespace_id=principal.namespace_id)
    source = own.select_related("handler", "resource").first()
    if source is None:
        return earlier_receipt(otherwise=errors.NotFound(NO_SUCH_TASK))  # retention may have deleted it since
    request = _replay_request(principal, source, priority, delay_ms, edits.payload, _added_attempts(source))
    steps_status = replay_steps_status(source_id, edits) if steps else Steps.NONE
    handler_ref = None
    if steps_status is Steps.RECORDED:  # Only workers that support steps may claim the replay.
        handler = (request.handler, request.handler_version)
        handler_ref = handler_refs(principal.namespace_id, [handler], with_steps=True)[handler]

    debounce_group = debounced_replays.GroupOfReplay(source)

    def inherit(tx: Tx, task: TaskView) -> None:
        debounce_group.add(tx, task.task_id)
        if steps:
            is_corrected = source.is_corrected or edits.corrects_input or has_entered_result(source_id)
            _link_to_first_tasks(tx, {task.task_id: _continuation(source, is_corrected=is_corrected)})
        if steps_status != Steps.NONE:
            copy_to_replay(tx, source_id, task.task_id, steps_status, edits, author)
        _inherit_parent(tx, source_id, task.task_id)

    def mark_source(tx: Tx, task: TaskView) -> None:
        ledger = Ledger(tx)
        debounce_group.lock()
        family = _lock_with_parent(tx, source_id)
        row = _require_replayable(source, family.get(source_id), revision)
        _require_parent_in_scope(principal, family)
        debounce_group.require_newest()
        _mark_replayed(ledger, row, task.task_id, author, reason, audit_data)
        ledger.flush()

    submission = replace(
        _submission(source, request, key, digest, actor, reason, operation),
        traceparent=traceparent,
        before_insert=mark_source,
        after_insert=inherit,
        handler_ref=handler_ref,
    )
    try:
        return accept(principal, submission).receipt
    except errors.AlreadyExists as error:
        return earlier_receipt(otherwise=error)  # the same key may have replayed it while we waited for the row


def replay_together(
    principal: Principal,
    revisions: Mapping[str, int | None],
    *,
    key_prefix: str,
    priority: int | None,
    skip_changed_calls: bool,
    reason: str | None,
    actor: Actor | None,
    operation: Operation,
) -> dict[str, Receipt | OrbitError]:
    """Replays tasks that match `IS_ORDINARY` in one transaction. `revisions` has each one's expected revision, by ID.

    It may stop early, and then returns outcomes only for the first tasks. It replays none if any task is unsuitable.
    Raises Unavailable if the replays may or may not exist.
    """
    found = with_ids(Task, list(revisions)).filter(IS_ORDINARY).select_related("handler", "resource")
    sources = {source.task_id: source for source in found if source.namespace_id == principal.namespace_id}
    if len(sources) < len(revisions) or any_has_records(list(sources)):
        return {}
    # These tasks have no calls to skip, but a repeat of the request goes to `replay` and must have the same digest.
    edits = Edits(skip_changed_calls=skip_changed_calls)
    submissions = []
    for source_id in revisions:
        source = sources[source_id]
        request = _replay_request(principal, source, priority, delay_ms=None, payload=None, added_attempts=0)
        digest = _replay_digest(source_id, priority, None, edits, keeps_steps=True)
        submissions.append(_submission(source, request, key_prefix + source_id, digest, actor, reason, operation))

    def sources_of(new_tasks: Sequence[NewTask]) -> dict[str, Task]:
        return {new.task.task_id: sources[str(new.submission.replayed_from)] for new in new_tasks}

    def mark_sources(tx: Tx, new_tasks: Sequence[NewTask]) -> None:
        replayed = sources_of(new_tasks)
        locked = lock(tx, [source.task_id for source in replayed.values()])
        ledger = Ledger(tx)
        for task_id, source in replayed.items():
            row = _require_replayable(source, locked.get(source.task_id), revisions[source.task_id])
            _mark_replayed(ledger, row, task_id, actor or principal.actor, reason, audit_data={})
        ledger.flush()

    def inherit(tx: Tx, new_tasks: Sequence[NewTask]) -> None:
        continuations = {
            task_id: _continuation(source, is_corrected=bool(source.is_corrected))
            for task_id, source in sources_of(new_tasks).items()
        }
        _link_to_first_tasks(tx, continuations)

    outcomes = accept_some(principal, submissions, BatchHooks(mark_sources, inherit))
    results: dict[str, Receipt | OrbitError] = {}
    for source_id, submission, outcome in zip(revisions, submissions, outcomes, strict=False):
        match outcome:
            case Accepted():
                results[source_id] = outcome.receipt
            case errors.Unavailable() | errors.Unauthenticated():
                raise outcome
            case errors.AlreadyExists():  # The same key may have replayed it while we waited for the row.
                results[source_id] = _find_receipt(principal, operation, submission.key, submission.digest) or outcome
            case _:
                results[source_id] = outcome
    return results


def _find_receipt(principal: Principal, operation: Operation, key: str, digest: bytes) -> Receipt | None:
    return find_receipt(principal, operation=operation, action=Action.TASKS_REPLAY, key=key, digest=digest)


def _submission(
    source: Task,
    request: SubmitRequest,
    key: str,
    digest: bytes,
    actor: Actor | None,
    reason: str | None,
    operation: Operation,
) -> Submission:
    return Submission(
        key=key,
        request=request,
        digest=digest,
        actor=actor,
        reason=reason,
        operation=operation,
        action=Action.TASKS_REPLAY,
        replayed_from=source.task_id,
        replayed_parent_id=source.parent_task_id,
        replayed_tags=decode_tags(source.tags),
        origin=origin_of(source.task_id, source.origin),
        restored_at=restored.mark_of_replay(source),
        if_held=IfHeld.REFUSE,
        resumes_sequence=sequences.halts(source),
    )


def _continuation(source: Task, *, is_corrected: bool) -> dict[str, Any]:
    return {"first_task_id": source.first_task_id or source.task_id, "is_corrected": is_corrected or None}


def _link_to_first_tasks(tx: Tx, continuations: Mapping[str, dict[str, Any]]) -> None:
    tx.script([tx.dialect.update_by_id("orbit_task", "task_id", list(continuations), list(continuations.values()))])


def _replay_digest(
    source_id: str, priority: int | None, delay_ms: int | None, edits: Edits, *, keeps_steps: bool
) -> bytes:
    content: dict[str, Any] = {"task_id": source_id, "priority": priority, "delay_ms": delay_ms or None}
    if not keeps_steps:
        content["steps"] = False
    if edits != NO_EDITS:
        content["edits"] = asdict(edits)
        if not edits.skip_changed_calls:
            del content["edits"]["skip_changed_calls"]  # The digests of release 2.0.0 lack this member.
    return digest_of(_REPLAY_DIGEST_PREFIX, content)


def _added_attempts(task: Task) -> int:
    """Returns by how much the task's uncounted attempts have raised its `max_attempts`."""
    if mode_of(task.retry_mode, task.retry_on_request) == RetryMode.NEVER:
        return 0
    with reading() as tx:
        return history.count_uncounted(tx, task.task_id)


def _replay_request(
    principal: Principal,
    task: Task,
    priority: int | None,
    delay_ms: int | None,
    payload: str | None,
    added_attempts: int,
) -> SubmitRequest:
    if priority is None:  # The namespace's policy may have changed since, and with it the lowest priority.
        priority = max(task.priority, priority_range(principal.policy)[0])
    retry = NEVER
    mode = mode_of(task.retry_mode, task.retry_on_request)
    if mode != RetryMode.NEVER:
        # The replay gets the original allowance, without uncounted attempts. Their count was read without a lock and
        # may be too high.
        attempts = max(task.max_attempts - added_attempts, 1)
        attempts = min(attempts, RETRY_ATTEMPTS_MAX)  # An operator's RETRY may have raised it past the limit.
        retry = RetryPolicy(mode, attempts, task.initial_backoff_ms, task.max_backoff_ms, task.multiplier)
    unique_key = task.unique_key if payload is None else unique_key_after_edit(task.unique_key, task.payload, payload)
    return SubmitRequest(
        queue_id=task.queue_id,
        handler=task.handler.handler,
        handler_version=task.handler.handler_version,
        payload_version=task.payload_version,
        payload=task.payload if payload is None else payload,
        priority=priority,
        delay_ms=delay_ms,
        expires_in_ms=_expires_in_ms(task),
        retry=retry,
        resource_key=None if task.resource is None else task.resource.resource_key,
        sequence_on_failure=CONTINUE if task.sequence_continues else None,
        sensitive=bool(task.is_sensitive),
        **stored_options(task, unique_key=unique_key),
    )


def _expires_in_ms(task: Task) -> int | None:
    if task.deadline_at is None:
        return None
    return task.expires_in_ms or (task.deadline_at - task.created_at) // timedelta(milliseconds=1)


def _lock_with_parent(tx: Tx, task_id: str) -> dict[str, TaskRow]:
    """Locks a task and its parent, if it has one, and returns their rows by ID."""
    parent_ids = Child.objects.filter(child_id=task_id).values_list("parent_id", flat=True)
    return lock(tx, [task_id, *parent_ids])


def _require_replayable(source: Task, row: TaskRow | None, revision: int | None) -> TaskRow:
    """Returns `row`, the locked original, or raises. `source` is the same task as read earlier, before its steps."""
    if row is None:
        raise errors.NotFound(NO_SUCH_TASK)
    if row.replayed_as is not None:
        message = "the task was already replayed"
        raise errors.AlreadyExists.about("task_id", "was already replayed", message, task_id=row.replayed_as)
    if row.state not in REPLAYABLE:
        message = f"a task that is {row.state.value} cannot be replayed"
        if row.state is TaskState.UNKNOWN:
            message = "a task that is UNKNOWN cannot be replayed; reconcile it first"
        raise wrong_state(row, "must be FAILED, EXPIRED or CANCELED", message)
    if revision is not None:
        require_revision(row, revision)
    if source.state not in REPLAYABLE:
        # The task was unfinished when its steps were read. It may have completed a step since then that must run only
        # once, and the replay would not inherit that step.
        message = "the task ended during this request: replay it again"
        raise errors.FailedPrecondition.about("task_id", "was still unfinished", message)
    if was_undone(source):
        message = "the task is a replay that was undone: replay the original task instead"
        raise errors.FailedPrecondition.about("task_id", "was undone", message, task_id=source.replayed_from)
    if row.is_sensitive and not Task.objects.filter(task_id=row.task_id, erased_at=None).exists():
        message = "the task cannot be replayed, because its sensitive payload was erased"
        raise errors.FailedPrecondition.about("task_id", "was erased", message)
    return row


def _require_parent_in_scope(principal: Principal, family: Mapping[str, TaskRow]) -> None:
    # An unfinished parent gets the replay as a child and waits for it, so the principal must have access to the parent.
    unfinished = [member for member in family.values() if member.state not in FINAL_STATES]
    if not all(principal.in_scope(member.queue_id) for member in unfinished):
        message = "the task has an unfinished parent in a queue outside the credential's scope"
        raise errors.PermissionDenied.about("task_id", "has a parent outside the credential's scope", message)


def _mark_replayed(
    ledger: Ledger, row: TaskRow, replay_id: str, actor: Actor, reason: str | None, audit_data: dict[str, Any]
) -> None:
    data = {"replayed_as": replay_id}
    ledger.note(row, event=EventType.REPLAYED, data=data, changes=data)
    if stopped.may_apply(row.state, row.steps):
        ledger.also(*stopped.forget_statement(ledger.tx, row.task_id))
    # `note` has already raised the row's revision, and the audit entry needs the one before.
    ledger.write_audit(actor, "task.replayed", row, revision=row.revision - 1, reason=reason, data=data | audit_data)


def was_undone(task: Task) -> bool:
    return task.replayed_from is not None and Task.objects.filter(WAS_UNDONE, pk=task.task_id).exists()


def _inherit_parent(tx: Tx, source_id: str, task_id: str) -> None:
    """Makes the replay a child of its original's parent, if that is unfinished."""
    for parent in _lock_with_parent(tx, source_id).values():
        if parent.task_id != source_id and parent.state not in FINAL_STATES:
            Task.objects.filter(task_id=task_id).update(parent_task_id=parent.task_id)
            Child.objects.create(child_id=task_id, parent_id=parent.task_id)
            # A parent that waits for its children watches only the newest unfinished one. IDs rise with time.
            Wait.objects.filter(task_id=parent.task_id, child_id__lt=task_id).update(child_id=task_id)


def undo(principal: Principal, source_id: str, *, actor: Actor) -> None:
    """Cancels a replay that has not started, so that the original can be replayed again."""

    def run(tx: Tx) -> None:
        new_id = Task.objects.filter(task_id=source_id).values_list("replayed_as", flat=True).first()
        if new_id is None:
            raise errors.FailedPrecondition("the task was not replayed")
        debounce_groups = debounced_replays.lock_groups_of([new_id])
        rows = lock(tx, [source_id, new_id])
        source, new = rows.get(source_id), rows.get(new_id)
        if source is None or new is None or source.namespace_id != principal.namespace_id:
            raise errors.FailedPrecondition("the task was not replayed")
        principal.require_queue(source.queue_id)
        if new.state in FINAL_STATES:
            message = "the new task has already ended, so there is nothing to undo"
            raise errors.FailedPrecondition.about("task_id", "has ended", message, task_id=new.task_id)
        # A task that waits between attempts has started. Replaying the original again would repeat its steps.
        if source.replayed_as != new.task_id or new.state not in NOT_STARTED or new.attempts:
            message = "the new task has started: cancel it instead"
            raise errors.FailedPrecondition.about("task_id", "has started", message, task_id=new.task_id)
        if Child.objects.filter(child_id=new.task_id).exists():
            raise errors.FailedPrecondition("a parent task is waiting for the new task: cancel it instead")
        if source.sequence_key is not None and sequences.halts(Task.objects.get(pk=source_id)):
            # The original takes its place back, and halts the sequence again.
            sequences.lock(tx, [sequences.sequence_id(source.namespace_id, source.sequence_key)])
            sequences.hand_over(tx, new.task_id, source_id)
        debounced_replays.give_back(debounce_groups, source_id)
        ledger = Ledger(tx)
        add_cancel(ledger, new, reason="the replay was undone", actor=actor)
        ledger.note_undone(new)  # It has only inherited its steps. The original needs attention again.
        ledger.flush()
        # The cancel must not trigger `on_failure`, which has already been told of the original's failure.
        watches.forget_failure(new.task_id)
        ledger.note(source, event=EventType.REPLAYED, data={"replayed_as": None}, changes={"replayed_as": None})
        if stopped.may_apply(source.state, source.steps):
            ledger.also(*stopped.record_statement(tx, [source_id]))
        data = {"replayed_as": new.task_id}
        ledger.write_audit(actor, "task.replay_undone", source, revision=source.revision - 1, data=data)
        ledger.flush()

    run_transaction(run)


def dismiss(principal: Principal, task_id: str, *, revision: int, reason: str, actor: Actor) -> None:
    dismiss_together(principal, {task_id: revision}, reason=reason, actor=actor)


def dismiss_together(principal: Principal, revisions: Mapping[str, int], *, reason: str, actor: Actor) -> None:
    """Dismisses dead letters and stopped workflows. If one is refused, it raises and dismisses none."""

    def run(tx: Tx) -> None:
        locked = lock(tx, revisions)
        canceled_ids = [task_id for task_id, row in locked.items() if stopped.may_apply(row.state, row.steps)]
        stopped_rows = dict(with_ids(StoppedWorkflow, canceled_ids).values_list("task_id", "dismissed_at"))
        dismissed_at = dict(with_ids(Task, list(locked)).values_list("task_id", "dismissed_at")) | stopped_rows
        undismissed = {task_id for task_id, at in dismissed_at.items() if at is None}
        ledger = Ledger(tx)
        for task_id, revision in revisions.items():
            row = require_visible(principal, locked.get(task_id))
            _require_dismissible(row, is_stopped=task_id in stopped_rows)
            if task_id not in undismissed:
                continue
            require_revision(row, revision)
            ledger.note(row, event=EventType.DISMISSED, data={"reason": reason})
            if task_id in stopped_rows:
                ledger.also(
                    "UPDATE orbit_stopped_workflow SET dismissed_at = %s WHERE task_id = %s", [tx.now_us, task_id]
                )
            else:
                ledger.note(row, changes={"dismissed_at": tx.now_us})
                ledger.sequences.note_dismissed(row)
            ledger.write_audit(actor, "task.dismiss", row, revision=revision, reason=reason)
        if undismissed:
            ledger.flush()

    run_idempotent_transaction(run)


def _require_dismissible(row: TaskRow, *, is_stopped: bool) -> None:
    if row.state is not TaskState.FAILED and not is_stopped:
        message = f"only a FAILED task or a stopped workflow can be dismissed; this one is {row.state.value}"
        raise wrong_state(row, "must be FAILED", message)
    if row.replayed_as is not None:
        message = "the task was replayed, so it is no longer a dead letter"
        raise errors.FailedPrecondition.about("task_id", "was replayed", message, task_id=row.replayed_as)


def digest_of(prefix: bytes, content: dict[str, Any]) -> bytes:
    return hashlib.sha256(prefix + json.dumps(content, sort_keys=True).encode("ascii")).digest()
