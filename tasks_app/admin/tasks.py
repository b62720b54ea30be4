"""Admin pages of tasks, their attempts and events."""

import json
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

from django.contrib import admin
from django.db.models import Q, QuerySet
from django.http import HttpRequest
from django.urls import reverse
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext_lazy as _
from unfold.contrib.filters.admin import ChoicesDropdownFilter

from tasks_app.admin import filters, reasons, timeline
from tasks_app.admin.actions import operator_of_request
from tasks_app.admin.as_calls import as_curl, as_python
from tasks_app.admin.base import OrbitModelAdmin, first_found
from tasks_app.admin.dead_letters import DeadLetterPages
from tasks_app.admin.json_viewer import SHOWN_CHARACTERS_MAX, highlighted
from tasks_app.admin.task_actions import ACTIONS, answered_steps, example_result, is_dead_letter, open_step
from tasks_app.admin.tenants import OwnRelatedFilter, namespace_ids
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.operators.rights import Operator, Right
from tasks_app.domain.tasks import logs, wait_reasons
from tasks_app.domain.tenants.credentials import operator_of
from tasks_app.fields import as_ascii
from tasks_app.ids import id_floor, is_id
from tasks_app.instants import duration_text, from_datetime, to_datetime
from tasks_app.models import Attempt, Child, Event, IdempotencyRecord, Queue, ResourceKey, Step, Task
from tasks_app.models.records import Operation
from tasks_app.states import ENDS, StepState, TaskState

_OUTCOMES = {state.value: _(state.label) for state in TaskState}
EVENTS_SHOWN_MAX = 200
ATTEMPTS_SHOWN_MAX = 50
STEPS_SHOWN_MAX = CHILDREN_SHOWN_MAX = 200
STEP_CHARACTERS_MAX = 500
ERROR_SHOWN_MAX = 160
KEY_MADE_WITHIN_US = 5_000  # after its task
_BEHIND_EVERY_KEY = "\x7f"  # keys are printable ASCII


@admin.register(Task)
class TaskAdmin(DeadLetterPages):
    list_display = ("task_id", "shown_state", "queue", "handler", "priority", "attempts", "available_at")
    list_select_related = ("queue__namespace__application", "handler")
    list_filter = (
        filters.AttentionFilter,
        filters.QuestionFilter,
        filters.MadeFilter,
        ("state", ChoicesDropdownFilter),
        ("namespace", OwnRelatedFilter),
        ("queue", OwnRelatedFilter),
        filters.HandlerFilter,
        filters.WorkerFilter,
        filters.ErrorCodeFilter,
        filters.PriorityFilter,
    )
    list_filter_submit = True
    search_fields = ("=task_id",)
    search_help_text = _("An id, a key or its beginning, a handler, an error code, or words of an error message")
    payload_fields = ("payload", "result", "error")
    hidden_fields = (*payload_fields, "traceparent", "lane", "tier", "wake_at", "reference")  # see the panel
    field_groups = (
        (_("What is to be done"), ("task_id", "namespace", "queue", "handler", "priority", "resource")),
        (_("How far it is"), ("state", "steps", "attempts", "error_code")),
        (_("When"), ("created_at", "available_at", "deadline_at", "started_at", "finished_at", "updated_at")),
    )
    rare_fields = (
        *("revision", "payload_version", "max_attempts", "losses", "yields", "yieldable", "retry_mode"),
        *("initial_backoff_ms", "max_backoff_ms", "multiplier", "attempt_timeout_ms", "fencing_token", "attempt_id"),
        *("session_id", "lease_until", "visible_at", "dispatch_at", "attention", "replayed_from", "replayed_as"),
        *("parent_task_id", "plan_id", "dismissed_at", "cancel_requested_at", "cancel_reason", "application"),
    )
    object_actions = ACTIONS
    panel_template = "orbit/task.html"
    list_before_template = "orbit/task_list.html"

    @admin.display(description=_("state"))
    def shown_state(self, task: Task) -> SafeString:
        """A failed task that was replayed or dismissed looks different from a dead letter."""
        kind, words = task.state.lower(), task.get_state_display()
        if task.state == TaskState.FAILED and not is_dead_letter(task):
            kind, words = "dealt", str(_("Failed, replayed") if task.replayed_as else _("Failed, dismissed"))
        return format_html('<span class="orbit-state orbit-state-{}">{}</span>', kind, words)

    @admin.display(description=_("error"))
    def what_failed(self, task: Task) -> str:
        message = _message(task.error)
        return f"{task.error_code or ''}: {message}"[:ERROR_SHOWN_MAX] if message else task.error_code or "–"

    @admin.display(description=_("key"))
    def submitted_as(self, task: Any) -> str:
        return task.submitted_key or "–"

    def complete(self, rows: list[Any]) -> None:
        keys = submitted_keys(rows)
        for task in rows:
            task.submitted_key = keys.get(task.task_id)

    def get_list_display(self, request: HttpRequest) -> tuple[str, ...]:
        """The columns depend on the filter: the error of failed tasks, the start of running ones."""
        asked = request.GET
        if asked.get("attention") == "UNKNOWN":
            return ("task_id", "submitted_as", "shown_state", "queue", "handler", "attempts", "updated_at")
        if asked.get("attention") == "DEAD" or asked.get("code") or asked.get("state__exact") == TaskState.FAILED:
            error = "what_failed" if operator_of_request(request).may(Right.READ_PAYLOAD) else "error_code"
            return ("task_id", "submitted_as", "shown_state", "queue", "handler", error, "updated_at")
        if asked.get("question") in ("held", "slow", "stopping"):
            return ("task_id", "shown_state", "queue", "handler", "priority", "attempts", "started_at")
        return self.list_display

    def find(self, request: HttpRequest, term: str) -> list[Any]:
        """By a task's id or reference, an attempt's id, a resource key, or an idempotency key or its beginning."""
        namespaces = namespace_ids(request)
        if is_id(term):
            referred = first_found(Task.objects.filter(reference=term, namespace_id__in=namespaces))
            return [term, *referred, *Attempt.objects.filter(attempt_id=term).values_list("task_id", flat=True)]
        receipts = IdempotencyRecord.objects.filter(namespace_id__in=namespaces).exclude(task_id=None)
        found = first_found(receipts.filter(operation__in=Operation.values, idempotency_key=term), "task_id")
        for key in ResourceKey.objects.filter(namespace_id__in=namespaces, resource_key=term):
            found += first_found(Task.objects.filter(resource=key).order_by("-task_id"))
        if found or filters.handlers_named(request, term):
            return found
        begun = Q(idempotency_key__gte=term, idempotency_key__lt=term + _BEHIND_EVERY_KEY)
        return first_found(receipts.filter(begun, operation=Operation.TASK_SUBMIT), "task_id")

    def scan_for(self, request: HttpRequest, term: str) -> Q:
        either = Q(error_code=as_ascii(term)) | Q(handler__in=filters.handlers_named(request, term))
        return either | Q(error__icontains=term) if operator_of_request(request).may(Right.READ_PAYLOAD) else either

    def scanned(self, request: HttpRequest, rows: QuerySet[Any]) -> QuerySet[Any]:
        """Only one namespace, if the list is filtered by it or by a queue: an index holds its tasks in order."""
        namespace_id = request.GET.get("namespace__namespace_id__exact")
        if not namespace_id and (queue_id := request.GET.get("queue__queue_id__exact")):
            namespace_id = Queue.objects.filter(queue_id=queue_id).values_list("namespace_id", flat=True).first()
        return rows.filter(namespace_id=namespace_id) if namespace_id else rows

    def panel(self, target: Task, operator: Operator) -> dict[str, Any]:
        attempts = list(Attempt.objects.filter(task_id=target.task_id).order_by("number")[:ATTEMPTS_SHOWN_MAX])
        events = list(Event.objects.filter(task_id=target.task_id).order_by("event_id")[:EVENTS_SHOWN_MAX])
        why, may_read = wait_reasons.why(target.task_id), operator.may(Right.READ_PAYLOAD)
        is_unknown, has_ended = target.state == TaskState.UNKNOWN, target.state in ENDS
        begin, end = target.created_at, target.finished_at or to_datetime(database_now_us())
        asked = open_step(target) if is_unknown else None
        return {
            "attempts": attempts,
            "events": events,
            "why": None if why is None else reasons.sentence(why),
            "holders": [] if why is None else [*why.detail.get("holders", ()), *why.detail.get("unknown_children", ())],
            "steps": _steps(target, may_read=may_read),
            "open_step": asked,
            "left_open": open_step(target) if has_ended else None,
            "family": _family(target),
            "is_unknown": is_unknown,
            "is_live": not has_ended or target.replayed_as is not None,
            "shown_state": self.shown_state(target),
            "submitted_key": submitted_keys([target]).get(target.task_id),
            "what_failed": target.error_code and (self.what_failed(target) if may_read else target.error_code),
            "phases": timeline.phases(begin, end, attempts, last="undecided" if is_unknown else "waiting"),
            "marks": timeline.places(begin, end, [event.created_at for event in events]),
            "since": None if has_ended else duration_text(max(0, (end - target.updated_at) // timedelta.resolution)),
            "links": _links(target),
            **(_contents(target, attempts, asked) if may_read else {}),
        }


def _contents(task: Task, attempts: list[Attempt], asked: str | None) -> dict[str, Any]:
    """The part of the panel that needs the right to read payloads. `asked` is the step that waits for a decision."""
    step = asked or next(iter(answered_steps(task) if is_dead_letter(task) else ()), None)
    documents = {"payload": _("Payload"), "result": _("Result"), "error": _("Error")}
    calls = []
    if len(task.payload) <= SHOWN_CHARACTERS_MAX:  # a payload that is cut cannot be submitted again from the page
        calls = [("curl", _("As curl"), as_curl(task)), ("python", _("As a call of the Python SDK"), as_python(task))]
    return {
        "may_read": True,
        "given": _excerpt(task.payload) if asked else None,
        "said": _message(attempts[-1].error) if asked and attempts else None,
        "example": _excerpt(example_result(task, step)) if step else None,
        "documents": [
            (name, title, _excerpt(text, SHOWN_CHARACTERS_MAX), len(text))
            for name, title in documents.items()
            if (text := getattr(task, name)) is not None
        ],
        "characters_max": SHOWN_CHARACTERS_MAX,
        "logs": logs.of_task(operator_of(task.namespace_id), task.task_id),
        "late_reports": [_late(one) for one in attempts if one.late_report is not None],
        "calls": calls,
    }


def _excerpt(document: str | None, characters: int = STEP_CHARACTERS_MAX) -> SafeString | None:
    return None if document is None else highlighted(document[:characters])


def submitted_keys(tasks: Sequence[Task]) -> dict[str, str]:
    """Task id -> idempotency key. A key's record is made with its task, so the time finds it by its primary key."""
    near = Q()
    for one in tasks:
        at = from_datetime(one.created_at)
        near |= Q(task_id=one.task_id, record_id__gte=id_floor(at), record_id__lt=id_floor(at + KEY_MADE_WITHIN_US))
    if not near:
        return {}
    found = IdempotencyRecord.objects.filter(near, operation=Operation.TASK_SUBMIT)
    return {one.task_id: one.idempotency_key for one in found if one.task_id}


def _steps(task: Task, *, may_read: bool) -> list[tuple[Step, SafeString | None]]:
    """The recorded steps in order, each with its result if the operator may read it."""
    if not task.steps:
        return []
    steps = Step.objects.filter(task_id=task.task_id).exclude(state=StepState.UNDONE).order_by("number")
    return [(step, _excerpt(step.result) if may_read else None) for step in steps[:STEPS_SHOWN_MAX]]


def _family(task: Task) -> list[Any]:
    """The first `CHILDREN_SHOWN_MAX` descendants, as a tree of (task, its children)."""
    families: dict[str, list[Any]] = {task.task_id: []}
    generation, left = [task.task_id], CHILDREN_SHOWN_MAX
    while generation and left > 0:
        links = Child.objects.filter(parent_id__in=generation).order_by("child_id").values_list("child_id", "parent_id")
        parents = dict(links[:left])
        for child in Task.objects.filter(task_id__in=list(parents)).select_related("handler").order_by("task_id"):
            families[child.task_id] = []
            families[parents[child.task_id]].append((child, families[child.task_id]))
        generation, left = list(parents), left - len(parents)
    return families[task.task_id]


def _message(error: str | None) -> str:
    try:
        return json.loads(error or "{}").get("message") or ""
    except (ValueError, AttributeError):
        return ""


def _late(attempt: Attempt) -> tuple[Attempt, Any, SafeString | None]:
    """The outcome of a report that came too late, and its result or error as it was sent."""
    report = json.loads(attempt.late_report or "{}")
    outcome = _OUTCOMES.get(report.get("outcome"), report.get("outcome"))
    return attempt, outcome, _excerpt(report.get("result") or report.get("error"), SHOWN_CHARACTERS_MAX)


def _links(task: Task) -> list[tuple[Any, str, str]]:
    related = (
        (_("Replays"), "task", task.replayed_from),
        (_("Replayed as"), "task", task.replayed_as),
        (_("Submitted by"), "task", task.parent_task_id),
        (_("Fired by plan"), "plan", task.plan_id),
    )
    return [(title, pk, reverse(f"admin:tasks_app_{model}_change", args=[pk])) for title, model, pk in related if pk]


@admin.register(Attempt)
class AttemptAdmin(OrbitModelAdmin):
    tenant_path = "task__namespace_id"
    list_display = ("attempt_id", "task_id", "number", "state", "worker_name", "started_at", "finished_at")
    list_filter = ("state", filters.MadeFilter)
    search_fields = ("=attempt_id", "=task_id", "=worker_name", "=session_id")
    search_help_text = _("An attempt id, a task id, a worker's name or a session id, whole")
    unindexed_search = ("=worker_name", "=session_id")
    hidden_fields = ("report_digest",)
    payload_fields = ("result", "error", "late_report", "progress_message")


@admin.register(Event)
class EventAdmin(OrbitModelAdmin):
    list_display = ("event_id", "type", "task_id", "revision", "state", "created_at")
    list_filter = ("type", filters.MadeFilter)
    search_fields = ("=event_id", "=task_id")
    search_help_text = _("An event id or a task id, whole")
    payload_members = {"data": "message"}  # the text of a progress report


@admin.register(IdempotencyRecord)
class IdempotencyRecordAdmin(OrbitModelAdmin):
    list_display = ("idempotency_key", "operation", "namespace", "task_id", "created_at")
    list_filter = (filters.MadeFilter,)
    search_fields = ("=record_id", "=task_id")
    search_help_text = _("An idempotency key or a task id, whole")
    unindexed_search = ("=task_id",)
    hidden_fields = ("digest",)

    def find(self, request: HttpRequest, term: str) -> list[Any]:
        """By the key first: its index begins with the namespace and the operation."""
        own = IdempotencyRecord.objects.filter(namespace_id__in=namespace_ids(request), operation__in=Operation.values)
        return first_found(own.filter(idempotency_key=term)) or super().find(request, term)
