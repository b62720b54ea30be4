"""The admin page of one task."""

import json
from datetime import timedelta
from typing import Any

from django.urls import reverse
from django.utils.safestring import SafeString
from django.utils.translation import gettext_lazy as _

from tasks_app.admin import reasons, timeline
from tasks_app.admin.as_calls import as_curl, as_python
from tasks_app.admin.base import OrbitModelAdmin
from tasks_app.admin.json_viewer import SHOWN_CHARACTERS_MAX, highlighted
from tasks_app.admin.task_actions import answered_steps, example_result, is_dead_letter, open_step
from tasks_app.admin.task_summary import error_message, error_summary, state_badge, submitted_keys
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.operators.rights import Operator, Right
from tasks_app.domain.tasks import logs, wait_reasons
from tasks_app.domain.tenants.credentials import operator_of
from tasks_app.instants import duration_text, to_datetime
from tasks_app.models import Attempt, Child, Event, Step, Task
from tasks_app.states import ENDS, StepState, TaskState

_OUTCOMES = {state.value: _(state.label) for state in TaskState}
EVENTS_SHOWN_MAX = 200
ATTEMPTS_SHOWN_MAX = 50
STEPS_SHOWN_MAX = CHILDREN_SHOWN_MAX = 200
STEP_CHARACTERS_MAX = 500


class TaskPage(OrbitModelAdmin):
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
    panel_template = "orbit/task.html"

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
            "shown_state": state_badge(target),
            "submitted_key": submitted_keys([target]).get(target.task_id),
            "what_failed": target.error_code and (error_summary(target) if may_read else target.error_code),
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
        "said": error_message(attempts[-1].error) if asked and attempts else None,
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
