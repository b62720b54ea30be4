"""Builds the frames that the server sends to workers. `re` is the sequence number of the message being answered.

Users' JSON is embedded as it was sent, so that every digit survives.
`contract/server_frames.py` describes the members of each frame.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, Literal

from msgspec import Raw

from tasks_app.contract import server_frames as frames
from tasks_app.contract.declarations import Message
from tasks_app.contract.limits import decode_tags
from tasks_app.contract.server_frames import CancelReason as CancelReason
from tasks_app.contract.server_frames import RevokeReason as RevokeReason
from tasks_app.contract.worker_frames import encode, raw
from tasks_app.domain.core.records.origins import origin_of
from tasks_app.instants import format_rfc3339
from tasks_app.rules.attempt_items import START_REFUSALS, Answer, RecordedStep, Result
from tasks_app.states import Policy, RetryMode, TaskState
from workers_app.protocol.client_messages import Capability

if TYPE_CHECKING:
    from tasks_app.domain.core.claims.claims import Offer
    from tasks_app.domain.core.records.rows import TaskRow
    from tasks_app.domain.inquiries.answering import Answered
    from tasks_app.domain.inquiries.asking import Question

# Formatting instants is half the work of building a message, and the attempts of one transaction share theirs.
_timestamp: Final = lru_cache(maxsize=64)(format_rfc3339)
_ITEM_REPLIES: Final[dict[str, Callable[[int, list[Any]], Message]]] = {
    "started": frames.Started,
    "renewed": frames.Renewed,
    "stepped": frames.Stepped,
    "fetched": frames.Fetched,
    "finished": frames.Finished,
    "released": frames.Released,
}


def welcome(
    *,
    session_id: str,
    node_id: str,
    server_time: int,
    scan_cycle_ms: int,
    reservation_ms: int,
    lease_ms: int,
    max_message_bytes: int,
    namespace_policy: Policy,
    resumed: bool,
    held: Iterable[TaskRow] = (),
    log_bytes_max: int | None = None,
    inquiries: bool = False,
    api_refusal: str | None = None,
) -> str:
    """Answers `hello`. `held` has the attempts that a resumed session still owns.

    The members that are always true name the optional features that this release supports.
    """
    frame = frames.Welcome(
        session_id=session_id,
        node_id=node_id,
        server_time=_timestamp(server_time),
        scan_cycle_ms=scan_cycle_ms,
        reservation_ms=reservation_ms,
        lease_ms=lease_ms,
        max_message_bytes=max_message_bytes,
        namespace_policy=namespace_policy.value,
        resumed=resumed,
        held=[_held(task) for task in held],
        log_bytes_max=log_bytes_max,
        inquiries=inquiries,
        api_refusal=api_refusal,
        start_next=True,
        retry_requests=True,
        loss_reports=True,
        wait_causes=True,
        snoozes=True,
    )
    return _text(frame)


def _held(task: TaskRow) -> frames.HeldAttempt:
    token, lease_until = str(task.fencing_token), _timestamp(task.lease_until)
    return frames.HeldAttempt(task.attempt_id or "", token, task.task_id, task.state.value, lease_until)


def offer(claimed: Offer, capability: Capability, policy: Policy, queue_scope: frozenset[str] | None = None) -> str:
    """`capability` is the task's handler, as the worker has announced it."""
    task = claimed.task
    is_running = task.state is TaskState.RUNNING
    lease_until = _timestamp(task.lease_until)
    frame = frames.Offer(
        attempt_id=task.attempt_id or "",
        fencing_token=str(task.fencing_token),
        reserved_until=lease_until,
        started=frames.Lease(lease_until) if is_running else None,
        limited=claimed.is_limited or None,
        task=_task(claimed, capability, policy, queue_scope, task.attempts if is_running else task.attempts + 1),
    )
    return _text(frame)


def _task(
    claimed: Offer, capability: Capability, policy: Policy, queue_scope: frozenset[str] | None, attempt: int
) -> frames.OfferedTask:
    task = claimed.task
    may_see_parent = queue_scope is None or claimed.parent_queue_id in queue_scope
    return frames.OfferedTask(
        task_id=task.task_id,
        queue_id=task.queue_id,
        handler=capability.handler,
        handler_version=capability.handler_version,
        payload_version=claimed.payload_version,
        attempt=attempt,
        available_at=_timestamp(task.available_at),
        # As in the HTTP API, the priority 0 is left out unless the namespace is STRICT.
        priority=task.priority if policy == Policy.STRICT or task.priority else None,
        deadline_at=None if task.deadline_at is None else _timestamp(task.deadline_at),
        attempt_timeout_ms=task.attempt_timeout_ms,
        resource_key=claimed.resource_key,
        parent_task_id=task.parent_task_id if may_see_parent else None,
        traceparent=claimed.traceparent,
        origin=origin_of(task.task_id, task.origin),
        first_task_id=task.first_task_id,
        sequence_key=task.sequence_key,
        tags=list(decode_tags(task.tags)) or None,
        sensitive=True if task.is_sensitive else None,
        repeatable=True if task.retry_mode == RetryMode.SAFE else None,
        exclusive=True if task.has_exclusive_key else None,
        payload=Raw(claimed.payload),
    )


def probe() -> str:
    return _text(frames.Probe())


def inquiries_due() -> str:
    return _text(frames.InquiriesDue())


def inquiry(
    question: Question, capability: Capability, policy: Policy, queue_scope: frozenset[str] | None
) -> frames.Inquiry:
    task = question.about.task
    return frames.Inquiry(
        inquiry_id=question.call.inquiry_id,
        kind=question.kind.value,
        fencing_token=str(task.fencing_token),
        # A task that was restored from a backup may have no recorded attempt, but attempts are numbered from 1.
        task=_task(question.about, capability, policy, queue_scope, max(task.attempts, 1)),
        attempt_id=question.attempt_id,
        step=question.step,
        call=raw(question.step_call),
    )


def inquired(*, re: int, inquiry: frames.Inquiry | None = None) -> str:
    return _text(frames.Inquired(re, inquiry))


def answered(*, re: int, outcome: Answered) -> str:
    """Replies to the worker's answer to an inquiry."""
    task, fault = outcome.task, outcome.fault
    state, revision = (None, None) if task is None else (task.state.value, str(task.revision))
    code, message = (None, None) if fault is None else (fault.code, fault.message)
    return _text(frames.Answered(re, outcome.status.value, state, revision, code, message))


def answer(
    kind: Literal["started", "renewed", "stepped", "fetched", "finished", "released"],
    *,
    re: int,
    items: Sequence[Result],
) -> str:
    """Replies to a message with items, such as `start` or `finish`. Each item's status is an `Answer`."""
    return _text(_ITEM_REPLIES[kind](re, [_item(result) for result in items]))


def _item(result: Result) -> frames.ItemResult:
    attempt_id, status = result.attempt_id, result.answer
    # To save a round trip, a `finish` can also start the reserved task that takes over the slot. The result of that
    # start is `next`, which the worker needs even if the finished attempt was LOST.
    started_next = None if result.next is None else _start_item(result.next)
    # ALREADY answers a repeated `finish`, which has the task's `state`, or a repeated `step`, which has none.
    if result.state is not None and status in (Answer.COMMITTED, Answer.ALREADY):
        committed = frames.CommittedItem if status is Answer.COMMITTED else frames.AlreadyCommittedItem
        return committed(attempt_id, result.state.value, str(result.revision), started_next)
    if status is Answer.STARTED or status in START_REFUSALS:
        return _start_item(result)
    if status is Answer.RENEWED:
        # A renewal succeeds even if its progress report is dropped. `code` and `message` then give the reason.
        code = None if result.message is None else result.code
        lease_until = _timestamp(result.lease_until)
        return frames.RenewedItem(attempt_id, lease_until, result.cancel_requested, code, result.message)
    if status in (Answer.RECORDED, Answer.ALREADY):
        recorded = frames.RecordedItem if status is Answer.RECORDED else frames.AlreadyRecordedItem
        return recorded(attempt_id, result.cancel_requested or None)
    if status is Answer.PAGE:
        return frames.PageItem(attempt_id, [_step(step) for step in result.steps], result.steps_cursor)
    if status is Answer.INVALID:
        return frames.InvalidItem(attempt_id, result.code, result.message or "")
    if status is Answer.RELEASED:
        return frames.ReleasedItem(attempt_id)
    assert status is Answer.LOST, status
    # `may_continue` lets a Celery task keep running without its lease, because no retry or replay replaces it.
    return frames.LostItem(attempt_id, result.may_continue or None, started_next)


def _start_item(result: Result) -> frames.StartResult:
    if result.answer is not Answer.STARTED:
        return frames.RefusedItem(result.attempt_id, result.answer.value)
    steps = [_step(step) for step in result.steps] if result.steps else None
    lease_until = _timestamp(result.lease_until)
    return frames.StartedItem(
        result.attempt_id, lease_until, steps, result.steps_cursor, result.has_only_changes or None
    )


def _step(step: RecordedStep) -> frames.RecordedStep:
    if step.is_undone:
        return frames.UndoneStep(step.name)
    if step.is_open:
        return frames.OpenStep(step.name)
    return frames.DoneStep(step.name, Raw(step.result or "null"), step.wait_kind, step.number)


def resized(*, re: int, capacity: int) -> str:
    return _text(frames.Resized(re, capacity))


def draining(*, re: int, running: int) -> str:
    return _text(frames.Draining(re, running))


def drained() -> str:
    """Tells a draining worker that it owns no more attempts."""
    return _text(frames.Drained())


def heartbeat_ack(*, re: int, server_time: int) -> str:
    return _text(frames.HeartbeatAck(re, _timestamp(server_time)))


def logged(*, re: int) -> str:
    return _text(frames.Logged(re))


def revoke(*, attempt_id: str, reason: RevokeReason) -> str:
    return _text(frames.Revoke(attempt_id, reason))


def cancel(*, attempt_id: str, reason: CancelReason) -> str:
    return _text(frames.Cancel(attempt_id, reason))


def drain() -> str:
    """Begins a drain at the server's own request."""
    return _text(frames.NodeDrain())


def error(*, code: str, message: str, re: int | None = None) -> str:
    return _text(frames.NodeError(code, message, re))


def _text(frame: Message) -> str:
    return encode(frame).decode()
