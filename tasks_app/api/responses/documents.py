"""Turns domain objects into the JSON documents of the API, with one function for each kind of object."""

import json
from collections.abc import Sequence

import msgspec

from tasks_app.api.responses import shapes
from tasks_app.api.responses.envelope import RawJson
from tasks_app.api.responses.shapes import Document as Document
from tasks_app.api.responses.shapes import write
from tasks_app.domain.core.attempts.logs import AttemptLog
from tasks_app.domain.core.records.late_attempts import is_still_reported
from tasks_app.domain.core.submission import submission
from tasks_app.domain.core.submission.submission import ItemResult, Receipt, Verdict
from tasks_app.domain.plans.plans import PlanView
from tasks_app.domain.queries.reads import TaskView
from tasks_app.domain.queries.wait_reasons import Waiting
from tasks_app.domain.reports.keys import KeyReport
from tasks_app.domain.reports.statistics import QueueStatistics
from tasks_app.domain.unknown import UnknownTask
from tasks_app.instants import format_rfc3339
from tasks_app.models import Attempt, Event, PlanFiring, PlanVersion, Queue, Step
from tasks_app.rules.submission_request import CONTINUE
from tasks_app.states import Policy, StepState, TaskState
from tasks_app.wire.strict_json import JsonNode, parse_document


def task_document(task: TaskView, policy: Policy, *, waiting: Waiting | None = None) -> Document:
    wait_reason = None if waiting is None else waiting_document(waiting)
    error = None if task.error is None else RawJson(task.error)
    payload = task.payload or "null"
    own = {"payload": payload, "error": error, "waiting": wait_reason, "progress": None, "contents_hidden": False}
    return write(shapes.Task, task, **own, **_computed(task, policy))


def task_summary(task: TaskView, policy: Policy) -> Document:
    error = None if task.error is None else _error_summary(parse_document(task.error))
    return write(shapes.TaskSummary, task, error=error, **_computed(task, policy))


def _computed(task: TaskView, policy: Policy) -> Document:
    return {
        "priority": task.priority if task.priority or policy == Policy.STRICT else None,
        "max_attempts": task.retry.max_attempts,
        "retry": msgspec.to_builtins(task.retry.as_member()),
        "sequence_on_failure": CONTINUE if task.sequence_continues else None,
        "sensitive": task.is_sensitive,
        "cancel_requested": bool(task.cancel_requested_at),
    }


def _error_summary(error: JsonNode) -> Document:
    members = error.members()
    summary: Document = {name: RawJson(members[name].raw) for name in ("code", "message") if name in members}
    if "cause" in members:
        summary["cause"] = _error_summary(members["cause"])
    return summary


def receipt_document(receipt: Receipt) -> Document:
    return write(shapes.Receipt, receipt)


def batch_document(results: Sequence[ItemResult], member: str, names: Sequence[str]) -> Document:
    """Serializes the results of a batch, with a count per status, because a 200 does not mean that all succeeded."""
    items: list[Document] = []
    for index, (name, result) in enumerate(zip(names, results, strict=True)):
        item: Document = {"index": index, member: name, "status": result.verdict.value}
        if result.receipt is not None:
            item["receipt"] = receipt_document(result.receipt)
        elif result.error is not None:
            item["error"] = result.error.as_json()
        else:
            item["error"] = {"code": submission.STOPPED_CODE, "message": submission.STOPPED_MESSAGE}
        items.append(item)
    summary = {verdict.value.lower(): sum(result.verdict is verdict for result in results) for verdict in Verdict}
    return {"items": items, "summary": summary}


def waiting_document(waiting: Waiting) -> Document:
    detail = {name: format_rfc3339(value) if name.endswith("_at") else value for name, value in waiting.detail.items()}
    return {"reason": waiting.reason.value, "detail": detail}


def step_document(step: Step) -> Document:
    state = "OPEN" if step.state == StepState.OPEN else "DONE"
    return write(shapes.Step, step, state=state, result=None if step.done_at is None else step.result or "null")


def attempt_document(attempt: Attempt, now_us: int) -> Document:
    late_report = None
    if attempt.late_report is not None:
        report = {"result": None, "error": None} | json.loads(attempt.late_report)
        late_report = write(shapes.LateReport, None, **report, received_at=attempt.late_report_at)
    still_running = is_still_reported(attempt, now_us)
    return write(shapes.Attempt, attempt, attempt=attempt.number, late_report=late_report, still_running=still_running)


def event_document(event: Event, cursor: str) -> Document:
    return write(shapes.TaskEvent, event, cursor=cursor, data=event.data or "{}")


def log_document(log: AttemptLog) -> Document:
    return write(shapes.AttemptLog, log, attempt=log.number, dropped_lines=log.dropped)


def unknown_task_document(task: UnknownTask) -> Document:
    return write(shapes.UnknownTask, task, cause=task.cause.value, needs_operator=task.needs_person)


def queue_document(queue: Queue) -> Document:
    return write(shapes.Queue, queue, held_until=queue.hold_ends_at)


def key_document(report: KeyReport) -> Document:
    return write(shapes.QueueKey, report)


def plan_document(view: PlanView) -> Document:
    plan, blocked = view.plan, None
    if view.blocked is not None:
        task = {"task_id": view.blocked.task_id, "state": view.blocked.task_state}
        detail = {name: value for name, value in task.items() if value is not None}
        blocked = {"reason": view.blocked.reason.value, "detail": detail}
    return write(
        shapes.Plan,
        plan,
        name=plan.shown_name,
        definition=view.definition or "{}",
        next_fire_times=[format_rfc3339(at) for at in view.next_fire_times],
        removed=None if plan.source is None else plan.removed,
        blocked=blocked,
        contents_hidden=False,
    )


def plan_version_document(version: PlanVersion) -> Document:
    return write(shapes.PlanVersion, version, contents_hidden=False)


def firing_document(firing: PlanFiring) -> Document:
    return write(shapes.Firing, firing)


def statistics_document(stats: QueueStatistics, head: Waiting | None) -> Document:
    next_at = None if stats.next_start_at is None else format_rfc3339(stats.next_start_at)
    budget = {"left": stats.starts_left, "next_at": next_at}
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
