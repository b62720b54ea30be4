"""Builds the messages that the server sends to workers (`orbit.worker.v1`).

Each function returns the text of one frame. JSON written by users (payloads, results of steps) is spliced in as it was
sent, so that every digit survives. Instants arrive as microseconds since the epoch and leave as RFC 3339; fencing
tokens and revisions leave as decimal strings.

The parameter `re` is the sequence number of the worker's message that is being answered.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from enum import StrEnum
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, Literal

from tasks_app.domain.tasks.records.origins import origin_of
from tasks_app.instants import format_rfc3339
from tasks_app.rules.attempt_items import START_REFUSALS, Answer, RecordedStep, Result
from tasks_app.shared.tags import decode_tags
from tasks_app.states import Policy, RetryMode, TaskState
from workers_app.protocol.client_messages import Capability

if TYPE_CHECKING:
    from tasks_app.domain.tasks.claims.claims import Offer
    from tasks_app.domain.tasks.records.rows import TaskRow
    from tasks_app.domain.tasks.unknown.inquiries.answering import Answered
    from tasks_app.domain.tasks.unknown.inquiries.asking import Question

# Formatting instants is half the work of building a message. The attempts of one transaction share theirs, so a small
# cache saves most of it.
_timestamp: Final = lru_cache(maxsize=64)(format_rfc3339)
_text: Final = json.JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode


class RevokeReason(StrEnum):
    """Why an unstarted reservation is no longer the worker's."""

    YIELDED = "YIELDED"  # A more urgent task takes its place.
    CANCELED = "CANCELED"
    EXPIRED = "EXPIRED"  # The task's deadline has passed.
    QUEUE_PAUSED = "QUEUE_PAUSED"
    CAPACITY = "CAPACITY"  # The worker has no room for it, is draining, or reads its offers too slowly.
    LEASE_LOST = "LEASE_LOST"  # The reservation has run out.


class CancelReason(StrEnum):
    """Why a running attempt is asked to stop."""

    REQUESTED = "REQUESTED"
    DEADLINE = "DEADLINE"
    ATTEMPT_TIMEOUT = "ATTEMPT_TIMEOUT"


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
    """Answers `hello`. `held` lists the attempts that a resumed session still owns.

    `log_bytes_max` is only for a worker that announced `logs`, and allows it to send them. The members that are always
    true tell the worker which optional features of the protocol this release supports. `api_refusal` says why the
    worker's HTTP requests would fail, if they would.
    """
    members = {
        "type": "welcome",
        "session_id": session_id,
        "node_id": node_id,
        "server_time": _timestamp(server_time),
        "scan_cycle_ms": scan_cycle_ms,
        "reservation_ms": reservation_ms,
        "lease_ms": lease_ms,
        "max_message_bytes": max_message_bytes,
        "namespace_policy": namespace_policy.value,
        "resumed": resumed,
        "start_next": True,
        "retry_requests": True,
        "loss_reports": True,
        "wait_causes": True,
        "snoozes": True,
        "held": [
            {
                "attempt_id": task.attempt_id,
                "fencing_token": str(task.fencing_token),
                "task_id": task.task_id,
                "state": task.state.value,
                "lease_until": _timestamp(task.lease_until),
            }
            for task in held
        ],
    }
    return _text(members | _present(log_bytes_max=log_bytes_max, inquiries=inquiries or None, api_refusal=api_refusal))


def offer(claimed: Offer, capability: Capability, policy: Policy, queue_scope: frozenset[str] | None = None) -> str:
    """Offers a claimed task to the worker. `capability` is the name and version of its handler."""
    task = claimed.task
    is_running = task.state is TaskState.RUNNING  # the claim has started it already
    lease_until = _timestamp(task.lease_until)
    head = _present(
        type="offer",
        attempt_id=task.attempt_id,
        fencing_token=str(task.fencing_token),
        reserved_until=lease_until,
        started={"lease_until": lease_until} if is_running else None,
        limited=claimed.is_limited or None,  # It takes a scarce permit, so it should not wait in a worker's reserve.
    )
    attempt = task.attempts if is_running else task.attempts + 1
    return _splice(head, "task", _task(claimed, capability, policy, queue_scope, attempt))


def _task(
    claimed: Offer, capability: Capability, policy: Policy, queue_scope: frozenset[str] | None, attempt: int
) -> str:
    """Returns the `task` member of an offer or an inquiry.

    `queue_scope` has the queues that the worker's credential may use, or is None for all. The task's parent is named
    only if it is in one of them.
    """
    task = claimed.task
    may_see_parent = queue_scope is None or claimed.parent_queue_id in queue_scope
    members = _present(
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
        tags=decode_tags(task.tags) or None,
        sensitive=True if task.is_sensitive else None,
        repeatable=True if task.retry_mode == RetryMode.SAFE else None,
        exclusive=True if task.has_exclusive_key else None,
    )
    return _splice(members, "payload", claimed.payload)


def inquiries_due() -> str:
    return _text({"type": "inquiries_due"})


def inquiry(question: Question, capability: Capability, policy: Policy, queue_scope: frozenset[str] | None) -> str:
    """The member of `inquired` that describes the question."""
    task = question.about.task
    head = _present(
        inquiry_id=question.call.inquiry_id,
        kind=question.kind.value,
        fencing_token=str(task.fencing_token),
        attempt_id=question.attempt_id,
        step=question.step,
    )
    # A task that was restored from a backup may have no recorded attempt, but attempts are numbered from 1.
    text = _splice(head, "task", _task(question.about, capability, policy, queue_scope, max(task.attempts, 1)))
    # Insert `call`, which is JSON text already, before the closing brace.
    return text if question.step_call is None else f'{text[:-1]},"call":{question.step_call}}}'


def inquired(*, re: int, inquiry: str | None = None) -> str:
    head = {"type": "inquired", "re": re}
    return _text(head) if inquiry is None else _splice(head, "inquiry", inquiry)


def answered(*, re: int, outcome: Answered) -> str:
    members = {"type": "answered", "re": re, "status": outcome.status.value}
    if outcome.task is not None:
        members |= {"state": outcome.task.state.value, "revision": str(outcome.task.revision)}
    if outcome.fault is not None:
        members |= {"code": outcome.fault.code, "message": outcome.fault.message}
    return _text(members)


def answer(
    kind: Literal["started", "renewed", "stepped", "finished", "released"], *, re: int, items: Sequence[Result]
) -> str:
    """Answers a message that lists several attempts, such as `start` or `finish`, with one item for each."""
    has_steps = any(result.steps or (result.next and result.next.steps) for result in items)
    if not has_steps:
        return _text({"type": kind, "re": re, "items": [_item(result) for result in items]})
    return _splice({"type": kind, "re": re}, "items", _array(map(_item_with_steps, items)))


def _item_with_steps(result: Result) -> str:
    """Returns the JSON text of an item, with the steps that earlier attempts of its task have recorded."""
    members = _item(result)
    # Only the result of a start has steps. In a finish's result, that is `next`: the start of the following attempt.
    if result.next is not None:
        del members["next"]
        return _splice(members, "next", _item_with_steps(result.next))
    return _splice(members, "steps", _array(map(_step, result.steps))) if result.steps else _text(members)


def _item(result: Result) -> dict[str, Any]:
    """Returns the members of one attempt's result, without its recorded steps."""
    if result.answer in START_REFUSALS:
        return {"attempt_id": result.attempt_id, "status": "REFUSED", "code": result.answer.value}
    members: dict[str, Any] = {"attempt_id": result.attempt_id, "status": result.answer.value}
    if result.lease_until is not None:
        members["lease_until"] = _timestamp(result.lease_until)
    if result.answer is Answer.RENEWED or result.cancel_requested:
        members["cancel_requested"] = result.cancel_requested
    if result.may_continue:
        members["may_continue"] = True
    if result.state is not None:
        members |= {"state": result.state.value, "revision": str(result.revision)}
    if result.message is not None:
        members |= {"code": result.code, "message": result.message}
    if result.next is not None:
        members["next"] = _item(result.next)
    return members


def _step(step: RecordedStep) -> str:
    if step.is_open:
        return _text({"name": step.name, "state": "OPEN"})
    return _splice({"name": step.name, "state": "DONE"}, "result", step.result or "null")


def resized(*, re: int, capacity: int) -> str:
    return _text({"type": "resized", "re": re, "capacity": capacity})


def draining(*, re: int, running: int) -> str:
    return _text({"type": "draining", "re": re, "running": running})


def drained() -> str:
    return _text({"type": "drained"})


def heartbeat_ack(*, re: int, server_time: int) -> str:
    return _text({"type": "heartbeat_ack", "re": re, "server_time": _timestamp(server_time)})


def logged(*, re: int) -> str:
    return _text({"type": "logged", "re": re})


def revoke(*, attempt_id: str, reason: RevokeReason) -> str:
    return _text({"type": "revoke", "attempt_id": attempt_id, "reason": reason.value})


def cancel(*, attempt_id: str, reason: CancelReason) -> str:
    return _text({"type": "cancel", "attempt_id": attempt_id, "reason": reason.value})


def drain() -> str:
    """Asks the worker to finish or release its attempts and to reconnect elsewhere."""
    return _text({"type": "drain"})


def error(*, code: str, message: str, re: int | None = None) -> str:
    return _text(_present(type="error", code=code, message=message, re=re))


def _present(**members: Any) -> dict[str, Any]:
    """Returns the members that are not None. Callers write `value or None` to leave out a false or empty value too."""
    return {name: value for name, value in members.items() if value is not None}


def _splice(members: dict[str, Any], name: str, raw: str) -> str:
    """Returns the JSON text of an object with one more member, whose value `raw` is JSON text already."""
    return f'{_text(members)[:-1]},"{name}":{raw}}}'


def _array(texts: Iterable[str]) -> str:
    return f"[{','.join(texts)}]"
