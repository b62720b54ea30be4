"""Turns domain objects into the JSON documents of the API.

The `visible_` functions include only what the calling credential may see. Payloads, results and errors need the
permission to read, even in the response to a cancel. A task in the queue scope may have a parent or a plan outside it,
and the IDs of such objects are left out.

`write(shape, source, **given)` builds the members that `shape` declares, from `given` or else from `source`.
"""

import json
import operator
from collections.abc import Collection, Sequence
from dataclasses import replace

import msgspec
from django.db.models import F, QuerySet

from tasks_app import errors
from tasks_app.api.responses import shapes
from tasks_app.api.responses.envelope import RawJson
from tasks_app.api.responses.shapes import Document as Document
from tasks_app.api.responses.shapes import write
from tasks_app.databases.index_hints import with_ids
from tasks_app.domain.core.attempts.logs import AttemptLog
from tasks_app.domain.core.records.late_attempts import is_still_reported
from tasks_app.domain.core.submission import submission
from tasks_app.domain.core.submission.submission import ItemResult, Receipt, Verdict
from tasks_app.domain.plans.definitions import stored_definition
from tasks_app.domain.plans.plans import PlanView
from tasks_app.domain.queries.reads import TaskView
from tasks_app.domain.queries.wait_reasons import Waiting
from tasks_app.domain.reports.keys import KeyReport
from tasks_app.domain.reports.statistics import QueueStatistics
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.domain.unknown import UnknownTask
from tasks_app.instants import format_rfc3339
from tasks_app.models import Attempt, Event, Plan, PlanFiring, PlanVersion, Queue, Step, Task
from tasks_app.rules.submission_request import CONTINUE
from tasks_app.states import Action, Policy, StepState, TaskState
from tasks_app.wire.strict_json import JsonValue, parse_document

# The members of a wait reason's `detail` that list task IDs.
_LISTS_OF_TASKS = ("holders", "unknown_children")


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
        # Under AGED, the priority 0 is left out.
        "priority": task.priority if task.priority or policy == Policy.STRICT else None,
        "max_attempts": task.retry.max_attempts,
        "retry": msgspec.to_builtins(task.retry.as_member()),
        "sequence_on_failure": CONTINUE if task.sequence_continues else None,
        "sensitive": task.is_sensitive,
        "cancel_requested": bool(task.cancel_requested_at),
    }


def _error_summary(error: JsonValue) -> Document:
    members = error.members()
    summary: Document = {name: RawJson(members[name].raw) for name in ("code", "message") if name in members}
    if "cause" in members:
        summary["cause"] = _error_summary(members["cause"])
    return summary


def receipt_document(receipt: Receipt) -> Document:
    return write(shapes.Receipt, receipt)


def batch_document(results: Sequence[ItemResult], member: str, names: Sequence[str]) -> Document:
    """Returns the result of each item, which its entry of `names` identifies under the key `member`.

    It includes a count per status, because a 200 does not mean that all items succeeded.
    """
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
    """`head` is the reason why the queue's next task is waiting."""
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


def visible_task(
    principal: Principal, view: TaskView, *, wait_reason: Waiting | None = None, reveal: bool = False
) -> Document:
    """Returns the task's document. A sensitive payload needs `reveal`.

    A hidden payload is null rather than left out, because the schema requires that member.
    """
    (view,) = visible_tasks(principal, [view])
    if view.is_sensitive and not reveal:
        view = replace(view, payload=None)
    if principal.may(Action.TASKS_READ):
        return task_document(view, principal.policy, waiting=visible_waiting(principal, wait_reason))
    redacted = replace(view, payload=None, result=None, error=None)
    return {**task_document(redacted, principal.policy), "contents_hidden": True}


def visible_tasks(principal: Principal, views: Sequence[TaskView]) -> Sequence[TaskView]:
    """Removes the parents and plans that are outside the scope. A replay's original is always in its own queue."""
    if principal.queue_scope is None:
        return views
    parents = _tasks_in_scope(principal, {view.parent_task_id for view in views if view.parent_task_id})
    plan_ids = {view.plan_id for view in views if view.plan_id}
    active = PlanVersion.objects.filter(plan_id__in=plan_ids, version=F("plan__active_version"))
    plans = {plan_id for plan_id, _ in _versions_in_scope(principal, active)}
    return [
        replace(
            view,
            parent_task_id=view.parent_task_id if view.parent_task_id in parents else None,
            plan_id=view.plan_id if view.plan_id in plans else None,
        )
        for view in views
    ]


def visible_waiting(principal: Principal, wait_reason: Waiting | None) -> Waiting | None:
    if wait_reason is None or principal.queue_scope is None:
        return wait_reason
    detail = dict(wait_reason.detail)
    for name in _LISTS_OF_TASKS:
        task_ids = detail.get(name, [])
        if hidden := set(task_ids) - _tasks_in_scope(principal, task_ids):
            detail[name] = [task_id for task_id in task_ids if task_id not in hidden]
            detail[f"{name}_hidden"] = len(hidden)
    if "head_task_id" in detail and not _tasks_in_scope(principal, [detail["head_task_id"]]):
        del detail["head_task_id"], detail["head_state"]
    return Waiting(wait_reason.reason, detail)


def visible_plan(principal: Principal, view: PlanView) -> Document:
    """Hides a blocking task outside the scope, which an earlier version of the plan may have sent to another queue."""
    blocked = view.blocked
    if blocked is not None and blocked.task_id and not _tasks_in_scope(principal, [blocked.task_id]):
        view = replace(view, blocked=replace(blocked, task_id=None, task_state=None))
    document = plan_document(view)
    return document if view.definition is None else _with_readable_definition(principal, document, view.definition)


def visible_plan_version(principal: Principal, version: PlanVersion) -> Document:
    return _with_readable_definition(principal, plan_version_document(version), version.definition)


def visible_firings(
    principal: Principal, page: tuple[list[PlanFiring], int | None]
) -> tuple[Sequence[PlanFiring], int | None]:
    """Filters one plan's firings by scope, because each version of the plan names its own queue."""
    page_firings, before = page
    if principal.queue_scope is None or not page_firings:
        return page
    versions = PlanVersion.objects.filter(
        plan_id=page_firings[0].plan_id, version__in={firing.version for firing in page_firings}
    )
    visible = _versions_in_scope(principal, versions)
    return [firing for firing in page_firings if (firing.plan_id, firing.version) in visible], before


def visible_plans(
    principal: Principal, page: tuple[list[PlanView], str | None]
) -> tuple[Sequence[PlanView], str | None]:
    """Returns a page of plans with a position that does not reveal the ID of a plan outside the scope.

    A client can decode the cursor. So if the last plan that was read is a hidden one, its ID is replaced with a made-up
    one, from which the list continues in the same way.
    """
    visible_plans, last_id = page
    if last_id is None or principal.queue_scope is None:
        return page
    if visible_plans and visible_plans[-1].plan.plan_id == last_id:
        return page
    later = Plan.objects.filter(namespace_id=principal.namespace_id, plan_id__gt=last_id).order_by("plan_id")
    next_id = later.values_list("plan_id", flat=True).first()
    if next_id is None:
        return visible_plans, None
    # Keep the hidden ID up to the first digit in which it differs from the next plan's, and fill up with "f". For
    # example, between a137 and a582 the result is a1ff. It sorts before the next plan, and not before the hidden one.
    common_digits = list(map(operator.eq, last_id, next_id, strict=True)).index(False)
    return visible_plans, last_id[: common_digits + 1].ljust(len(last_id), "f")


def _with_readable_definition(principal: Principal, document: Document, raw: str) -> Document:
    """Removes the payload from the plan's definition, `raw`, unless the caller may read plans."""
    if principal.may(Action.PLANS_READ):
        return document
    members = parse_document(raw).members()
    definition: Document = {name: RawJson(json_value.raw) for name, json_value in members.items()}
    task_members = {name: RawJson(json_value.raw) for name, json_value in members["task"].members().items()}
    definition["task"] = {**task_members, "payload": None}
    return {**document, "definition": definition, "contents_hidden": True}


def _tasks_in_scope(principal: Principal, task_ids: Collection[str]) -> set[str]:
    """Returns those of the tasks that are in the scope. A pruned one has no queue, so it is outside a limited one."""
    if principal.queue_scope is None:
        return set(task_ids)
    queues = with_ids(Task, task_ids).values_list("task_id", "queue_id")
    return {task_id for task_id, queue_id in queues if principal.in_scope(queue_id)}


def _versions_in_scope(principal: Principal, versions: QuerySet[PlanVersion]) -> set[tuple[str, int]]:
    return {
        (version.plan_id, version.version)
        for version in versions.iterator()
        if _is_for_scope(principal, version.definition)
    }


def _is_for_scope(principal: Principal, definition: str) -> bool:
    try:
        return principal.in_scope(stored_definition(definition).task.queue_id)
    except errors.OrbitError:
        return False  # the queue of an unreadable definition is unknown
