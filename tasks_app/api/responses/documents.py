"""Turns domain objects into the JSON documents of the API, with one function for each kind of object.

Payloads, results and errors are stored as JSON text, and `RawJson` embeds such text in a response unchanged.

Many members are omitted unless they have a value. `_without_none` drops the members that are None, so `or None` after a
value omits a zero, a False or an empty list.
"""

import json
from collections.abc import Sequence
from datetime import datetime
from typing import Any

from tasks_app.api.responses.envelope import RawJson
from tasks_app.domain.plans.plans import PlanView
from tasks_app.domain.reports.keys import KeyReport
from tasks_app.domain.reports.statistics import QueueStatistics
from tasks_app.domain.tasks.attempts.logs import AttemptLog
from tasks_app.domain.tasks.ordering.late_attempts import is_still_reported
from tasks_app.domain.tasks.queries.reads import TaskView
from tasks_app.domain.tasks.queries.wait_reasons import Waiting
from tasks_app.domain.tasks.submission import batches
from tasks_app.domain.tasks.submission.batches import ItemResult, Verdict
from tasks_app.domain.tasks.submission.submission import Receipt
from tasks_app.instants import format_rfc3339
from tasks_app.models import Attempt, Event, PlanFiring, PlanVersion, Queue, Step
from tasks_app.rules.retries import RetryPolicy
from tasks_app.rules.submission_request import CONTINUE
from tasks_app.states import Policy, RetryMode, StepState, TaskState
from tasks_app.wire.strict_json import JsonNode, parse_document

Document = dict[str, Any]


def task_document(task: TaskView, policy: Policy, *, waiting: Waiting | None = None) -> Document:
    """Serializes a full task. `waiting` explains why it has not started.

    `policy` says how the namespace applies priorities. Under STRICT, the priority is always shown. Under AGED, the
    priority 0 is omitted.
    """
    wait_reason = None if waiting is None else waiting_document(waiting)
    return _task(task, policy, payload=RawJson(task.payload or "null"), error=_raw(task.error), waiting=wait_reason)


def task_summary(task: TaskView, policy: Policy) -> Document:
    """Serializes a task for a list: without `payload`, `error.details` and, unless it was asked for, `result`."""
    error = None if task.error is None else _error_summary(parse_document(task.error))
    return _task(task, policy, payload=None, error=error, waiting=None)


def _error_summary(error: JsonNode) -> Document:
    members = error.members()
    summary: Document = {name: RawJson(members[name].raw) for name in ("code", "message") if name in members}
    if "cause" in members:
        summary["cause"] = _error_summary(members["cause"])
    return summary


def receipt_document(receipt: Receipt) -> Document:
    return {
        "task_id": receipt.task_id,
        "queue_id": receipt.queue_id,
        "revision": receipt.revision,
        "created_at": format_rfc3339(receipt.created_at),
        "deduplicated": receipt.deduplicated,
    }


def batch_document(results: Sequence[ItemResult], member: str, names: Sequence[str]) -> Document:
    """Serializes the results of a batch, with a count per status, because a 200 does not mean that all succeeded.

    `names` tell the client which result belongs to which item, and `member` is the JSON member that has the name. For a
    batch of submissions, they are the idempotency keys and "idempotency_key".
    """
    items: list[Document] = []
    for index, (name, result) in enumerate(zip(names, results, strict=True)):
        item: Document = {"index": index, member: name, "status": result.verdict.value}
        if result.receipt is not None:
            item["receipt"] = receipt_document(result.receipt)
        elif result.error is not None:
            item["error"] = result.error.as_json()
        else:  # The batch ended before this item.
            item["error"] = {"code": batches.STOPPED_CODE, "message": batches.STOPPED_MESSAGE}
        items.append(item)
    summary = {verdict.value.lower(): sum(result.verdict is verdict for result in results) for verdict in Verdict}
    return {"items": items, "summary": summary}


def waiting_document(waiting: Waiting) -> Document:
    detail = {name: format_rfc3339(value) if name.endswith("_at") else value for name, value in waiting.detail.items()}
    return {"reason": waiting.reason.value, "detail": detail}


def step_document(step: Step) -> Document:
    """Serializes a step. `result` is present once it is done, and `begun_at` if it must not run twice."""
    members = {
        "name": step.name,
        "state": "OPEN" if step.state == StepState.OPEN else "DONE",
        "result": None if step.done_at is None else RawJson(step.result or "null"),
        "begun_at": _instant(step.begun_at),
        "done_at": _instant(step.done_at),
        "attempt": step.attempt,
        "decided_by": step.decided_by,
    }
    return _without_none(members)


def attempt_document(attempt: Attempt, now_us: int) -> Document:
    members = {
        "attempt_id": attempt.attempt_id,
        "attempt": attempt.number,
        "state": attempt.state,
        "worker_name": attempt.worker_name,
        "started_at": format_rfc3339(attempt.started_at),
        "finished_at": _instant(attempt.finished_at),
        "error": _raw(attempt.error),
        "snoozed_until": _instant(attempt.snoozed_until),
        "late_report": _late_report(attempt),
        "still_running": is_still_reported(attempt, now_us) or None,
    }
    return _without_none(members)


def _late_report(attempt: Attempt) -> Document | None:
    """Serializes the outcome that a worker reported after the attempt had already been ended, if there is one."""
    if attempt.late_report is None:
        return None
    report = json.loads(attempt.late_report)  # its result and error are strings of JSON text
    members = {
        "outcome": report["outcome"],
        "received_at": _instant(attempt.late_report_at),
        "result": _raw(report.get("result")),
        "error": _raw(report.get("error")),
    }
    return _without_none(members)


def event_document(event: Event, cursor: str) -> Document:
    return {
        "cursor": cursor,
        "type": event.type,
        "task_id": event.task_id,
        "queue_id": event.queue_id,
        "revision": str(event.revision),
        "state": event.state,
        "created_at": format_rfc3339(event.created_at),
        "data": RawJson(event.data or "{}"),
    }


def log_document(log: AttemptLog) -> Document:
    return {
        "attempt_id": log.attempt_id,
        "attempt": log.number,
        "text": log.text,
        "dropped_lines": log.dropped,
        "written_at": format_rfc3339(log.written_at),
    }


def queue_document(queue: Queue) -> Document:
    return {
        "queue_id": queue.queue_id,
        "name": queue.name,
        "paused": queue.paused,
        "pause_reason": queue.pause_reason,
        "max_unfinished": queue.max_unfinished,
        "max_running": queue.max_running,
        "start_rate": _start_rate(queue.start_rate),
        "key_max_running": queue.key_max_running,
        "key_start_rate": _start_rate(queue.key_start_rate),
        "weight": queue.weight,
        "default_priority": queue.default_priority,
        "retry_priority": queue.retry_priority,
        "revision": str(queue.revision),
        "created_at": format_rfc3339(queue.created_at),
        "updated_at": format_rfc3339(queue.updated_at),
        **_without_none({"deleted_at": _instant(queue.deleted_at), "held_until": _instant(queue.hold_ends_at)}),
    }


def key_document(report: KeyReport) -> Document:
    """Serializes the settings and the counts of one fairness key."""
    return {
        "key": report.key,
        "weight": report.weight,
        "max_running": report.max_running,
        "start_rate": _start_rate(report.start_rate),
        "paused": report.paused,
        "ready": report.ready,
        "running": report.running,
        "oldest_waiting_ms": report.oldest_waiting_ms,
        **_without_none({"held_until": _instant(report.held_until)}),
    }


def plan_document(view: PlanView) -> Document:
    """Serializes a plan, which is a recurring schedule, with its active version's definition as it was sent."""
    plan = view.plan
    document = {
        "plan_id": plan.plan_id,
        "name": plan.shown_name,
        "active_version": plan.active_version,
        "versions": plan.versions,
        "definition": RawJson(view.definition or "{}"),
        "paused": plan.paused,
        "note": plan.note,
        "revision": str(plan.revision),
        "next_fire_times": [format_rfc3339(at) for at in view.next_fire_times],
        "last_fired_at": _instant(plan.last_fired_at),
        "missed": plan.missed,
        "created_at": format_rfc3339(plan.created_at),
        **_without_none({"deleted_at": _instant(plan.deleted_at)}),
    }
    if plan.source is not None:
        document |= {"source": plan.source, "removed": plan.removed}
    if view.blocked is not None:
        task = {"task_id": view.blocked.task_id, "state": view.blocked.task_state}
        document["blocked"] = {"reason": view.blocked.reason.value, "detail": _without_none(task)}
    return document


def plan_version_document(version: PlanVersion) -> Document:
    return {
        "version": version.version,
        "definition": RawJson(version.definition),
        "created_at": format_rfc3339(version.created_at),
    }


def firing_document(firing: PlanFiring) -> Document:
    """Serializes what happened at one of a plan's fire times."""
    members = {
        "fire_time": format_rfc3339(firing.fire_time),
        "version": firing.version,
        "status": firing.status,
        "task_id": firing.task_id,
        "error": _raw(firing.error),
    }
    return _without_none(members)


def statistics_document(stats: QueueStatistics, head: Waiting | None) -> Document:
    """Serializes queue statistics. `head` explains why the first task is waiting, or is None if no task is."""
    budget = {"left": stats.starts_left, "next_at": _instant(stats.next_start_at)}
    return {
        "counts": dict(stats.counts),
        "backing_off": stats.backing_off,
        "backlog_by_priority": {str(priority): count for priority, count in stats.backlog.items()},
        "oldest_waiting_ms_by_priority": {
            str(priority): waited for priority, waited in stats.oldest_waiting_ms.items()
        },
        "starving_priorities": stats.starving_priorities,
        "running": stats.counts[TaskState.RUNNING],
        "reserved": stats.counts[TaskState.RESERVED],
        "start_budget": None if stats.starts_left is None else budget,
        "head_waiting": None if head is None else {"task_id": stats.head_task_id, **waiting_document(head)},
    }


def _task(task: TaskView, policy: Policy, *, payload: Any, error: Any, waiting: Any) -> Document:
    """Serializes the members that a full task and a summary share. The three that differ arrive serialized."""
    members = {
        "task_id": task.task_id,
        "queue_id": task.queue_id,
        "handler": task.handler,
        "handler_version": task.handler_version,
        "payload_version": task.payload_version,
        "payload": payload,
        "priority": task.priority if task.priority or policy == Policy.STRICT else None,
        "state": task.state,
        "revision": str(task.revision),
        "attempts": task.attempts,
        "max_attempts": task.retry.max_attempts,
        "losses": task.losses or None,
        "available_at": format_rfc3339(task.available_at),
        "deadline_at": _instant(task.deadline_at),
        "attempt_timeout_ms": task.attempt_timeout_ms,
        "resource_key": task.resource_key,
        "fairness_key": task.fairness_key,
        "unique_key": task.unique_key,
        "sequence_key": task.sequence_key,
        "sequence_on_failure": CONTINUE if task.sequence_continues else None,
        "tags": list(task.tags) or None,
        "sensitive": True if task.is_sensitive else None,
        "erased_at": _instant(task.erased_at),
        "created_at": format_rfc3339(task.created_at),
        "updated_at": format_rfc3339(task.updated_at),
        "finished_at": _instant(task.finished_at),
        "result": _raw(task.result),
        "error": error,
        "cancel_requested": True if task.cancel_requested_at else None,
        "replayed_from": task.replayed_from,
        "replayed_as": task.replayed_as,
        "superseded_by": task.superseded_by,
        "restore_token": None if task.restore_token is None else str(task.restore_token),
        "plan_id": task.plan_id,
        "parent_task_id": task.parent_task_id,
        "yields": task.yields or None,
        "retry": _retry(task.retry),
        "waiting": waiting,
    }
    return _without_none(members)


def _retry(retry: RetryPolicy) -> Document:
    if retry.mode == RetryMode.NEVER:
        return {"mode": RetryMode.NEVER.value}
    return {
        "mode": str(retry.mode),
        "max_attempts": retry.max_attempts,
        "initial_backoff_ms": retry.initial_backoff_ms,
        "max_backoff_ms": retry.max_backoff_ms,
        "multiplier": retry.multiplier,
    }


def _start_rate(rate: tuple[int, int] | None) -> Document | None:
    if rate is None:
        return None
    starts, per_ms = rate
    return {"starts": starts, "per_ms": per_ms}


def _without_none(document: Document) -> Document:
    return {name: value for name, value in document.items() if value is not None}


def _raw(text: str | None) -> RawJson | None:
    return None if text is None else RawJson(text)


def _instant(at: int | datetime | None) -> str | None:
    return None if at is None else format_rfc3339(at)
