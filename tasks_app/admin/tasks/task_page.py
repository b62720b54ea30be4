"""Serves the page of one task: its state and error, its history in tabs, and its payload and result.

`panel` builds what the pages of the task's actions show too, and `render_change_form` adds the rest.
"""

import json
from collections.abc import Mapping
from datetime import datetime
from typing import Any, Final, NamedTuple

from django.db.models import QuerySet
from django.http import Http404, HttpRequest, HttpResponse
from django.urls import reverse
from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from tasks_app.admin.base import OrbitModelAdmin, Route
from tasks_app.admin.display import calls, key_links
from tasks_app.admin.display.columns import shortened
from tasks_app.admin.display.json_viewer import SHOWN_CHARACTERS_MAX, Excerpt, excerpt, highlighted
from tasks_app.admin.links import task_address
from tasks_app.admin.lists.json_search import HAS_SHOWN_PAYLOAD
from tasks_app.admin.task_actions.replay_actions import RETRY_OR_REPLAY
from tasks_app.admin.task_actions.resolve_actions import answered_steps, example_result
from tasks_app.admin.task_actions.task_forms import is_dead_letter, open_step
from tasks_app.admin.tasks import reasons, sequences, task_filters, task_tabs
from tasks_app.admin.tasks.as_calls import as_curl, as_python
from tasks_app.admin.tasks.task_summary import document_address, error_message, state_badge
from tasks_app.admin.tasks.task_tabs import Children
from tasks_app.admin.tasks.timeline import Timeline, elapsed_text
from tasks_app.contract.celery_calls import hides_arguments, shown_payload
from tasks_app.databases.transactions import database_now_us, reading
from tasks_app.domain.controls.replays import was_undone
from tasks_app.domain.core.records import stopped
from tasks_app.domain.core.records.late_attempts import reporting_workers
from tasks_app.domain.core.records.references import idempotency_keys
from tasks_app.domain.inquiries.status import is_being_checked
from tasks_app.domain.merging import debounced_replays
from tasks_app.domain.operators.rights import Operator, Right
from tasks_app.domain.queries import wait_reasons
from tasks_app.domain.queries.tree_links import first_dead_child
from tasks_app.domain.queries.wait_reasons import Reason, Waiting
from tasks_app.domain.workflows.children import count_unfinished
from tasks_app.ids import is_id
from tasks_app.instants import to_datetime
from tasks_app.models import Attempt, Event, Inquiry, Plan, Step, Task
from tasks_app.states import FINAL_STATES, REPLAYABLE, EventType, Finding, InquiryKind, TaskState

HINT_CHARACTERS_MAX: Final = 500
_DOCUMENTS: Final = {"payload": _("Payload"), "result": _("Result"), "error": _("Error")}
# The documents that other tables store for a task, each with its model and column.
_RELATED_DOCUMENTS: Final[Mapping[str, tuple[Any, str]]] = {
    "step": (Step, "result"),
    "attempt-error": (Attempt, "error"),
    "late-report": (Attempt, "late_report"),
}
# The first of these actions that is available gets the primary button.
_NEXT_ACTIONS: Final = ("decide", "reconcile", "signal", "retry", "undo-retry", "replay")
_CHILDREN_FIRST: Final = _(
    "Retry the failed child tasks first. Retrying this task does not repeat the children that it waited for."
)
_LAST_PAGE: Final = 0  # Django's paginator returns the last page for a number that is out of range.


class TaskPage(OrbitModelAdmin):
    payload_fields = ("payload", "result", "error")
    hidden_fields = (
        *payload_fields,
        "traceparent",
        "lane",
        "tier",
        "wake_at",
        "reference",
        "expires_in_ms",
        "is_sensitive",
        "erased_at",
        "tags",
        "sequence_key",
        "sequence_continues",
        "is_debounced",
        "follows_id",
        "restored_at",
    )
    panel_template = "orbit/task.html"
    evidence_template = "orbit/task/evidence.html"

    class Media:
        css = {"all": ("orbit/task.css",)}

    def get_fields(self, request: HttpRequest, obj: Any = None) -> list[str]:
        """Hides `retry_mode` if the task retries on request, because NEVER is stored then."""
        unused = "retry_mode" if obj is not None and obj.retry_on_request else "retry_on_request"
        return [name for name in super().get_fields(request, obj) if name != unused]

    def routes(self) -> list[Route]:
        return [*super().routes(), ("<str:object_id>/json/<slug:name>/", self.document_view, "tasks_app_task_json")]

    def get_queryset(self, request: HttpRequest) -> QuerySet[Any]:
        """Keeps a lookup such as `?payload__contains=` from revealing a hidden payload piece by piece."""
        tasks = super().get_queryset(request)
        looks_at_payloads = any(name.partition("__")[0] == "payload" for name in request.GET)
        return tasks.filter(HAS_SHOWN_PAYLOAD) if looks_at_payloads else tasks

    def panel(self, target: Task, operator: Operator) -> dict[str, Any]:
        why = wait_reasons.explain(target.task_id)
        may_read = operator.may(Right.READ_PAYLOAD)
        is_unknown = target.state == TaskState.UNKNOWN
        has_ended = target.state in FINAL_STATES
        needs_replay = target.state in REPLAYABLE and not (target.replayed_as or target.superseded_by)
        now = to_datetime(database_now_us())
        children = Children(target, now, may_read=may_read)
        unresolved_step = open_step(target) if is_unknown else None
        is_suspended = bool(reasons.suspended_ids([target]))
        blocker_ids = _blocker_ids(why)
        key = idempotency_keys([target.task_id]).get(target.task_id)
        # An attempt can keep running after Orbit has given it up. `reporting_workers` then names its worker. To save a
        # query, the page asks only if the task has lost a lease, is in a sequence, or runs with a time limit.
        has_time_limit = target.attempt_timeout_ms is not None or target.deadline_at is not None
        may_be_overdue = target.state == TaskState.RUNNING and has_time_limit
        may_still_run = target.losses or target.sequence_key is not None or may_be_overdue
        return {
            "has_own_header": True,
            "heading": target.handler.handler,
            "is_live": _can_still_change(target, children),  # whether the page keeps refreshing itself
            "may_read": may_read,
            "now": now,
            "shown_state": state_badge(target, is_suspended=is_suspended),
            "is_suspended": is_suspended,
            "submitted_key": key,
            **_name(target, key, may_read=may_read),
            "elapsed": elapsed_text((target.finished_at or now) - target.created_at),
            "why": None if why is None else _wait_notice(target, why),
            "holds": [] if why is None else _other_holds(target, why),
            "key_tasks": target.fairness_key and key_links.tasks(target.queue_id, target.fairness_key),
            "blockers": _tasks(blocker_ids),
            "has_more_blockers": len(blocker_ids) >= wait_reasons.HOLDERS_MAX,
            "halt": sequences.halt_by(target),
            "is_unknown": is_unknown,
            "is_stopped": stopped.is_stopped(target),
            "still_running_on": may_still_run and reporting_workers([target.task_id]).get(target.task_id),
            "inquiry": inquiry_notice(target.task_id, may_read=may_read) if is_unknown else None,
            "open_step": unresolved_step,
            "left_open": open_step(target) if has_ended else None,  # a step that was open when the task ended
            "is_outdated": needs_replay and debounced_replays.is_outdated(target) and not was_undone(target),
            "children": children,
            "cancellation": cancellation_notice(target, children),
            "timeline": Timeline(target, children, now=now, may_read=may_read, page=_LAST_PAGE),
            **(_contents(target, unresolved_step) if may_read else {}),
        }

    def render_change_form(self, request: HttpRequest, context: dict[str, Any], *args: Any, **kwargs: Any) -> Any:
        task = context["target"]
        available = {action.name for action, _address, _form in context["action_buttons"]}
        context["main_action"] = next((name for name in _NEXT_ACTIONS if name in available), None)
        context["retry_or_replay"] = RETRY_OR_REPLAY if {"retry", "replay"} <= available else None
        if address := failed_child_address(task, context["children"]):
            context["main_link"] = {"title": _("Go to the failed child"), "address": address}
            context["main_action"], context["retry_or_replay"] = None, _CHILDREN_FIRST
        context["tag_links"] = task_filters.tag_links(task)
        context["related"] = _related(task)
        context["plan"] = task.plan_id and Plan.objects.filter(plan_id=task.plan_id).first()
        context["calls"] = _calls(task) if context["may_read"] else []
        context["title"], context["subtitle"] = task.handler.handler, None
        context.update(_tabs(task, context, request.GET))
        return super().render_change_form(request, context, *args, **kwargs)

    def document_view(self, request: HttpRequest, object_id: str, name: str) -> HttpResponse:
        self.authorize(request, Right.READ_PAYLOAD)
        task = self.get_object(request, object_id)
        if task is None or _is_hidden(task, name):
            raise Http404
        row_id = request.GET.get("id", "")
        text = None
        if name in _DOCUMENTS:
            text = _document(task, name)
        elif name in _RELATED_DOCUMENTS and is_id(row_id):
            model, column = _RELATED_DOCUMENTS[name]
            text = model.objects.filter(pk=row_id, task_id=task.task_id).values_list(column, flat=True).first()
        if text is None:
            raise Http404
        # Plain text, because the JSON viewers of browsers round long numbers.
        return HttpResponse(text, content_type="text/plain; charset=utf-8")


class _Tab(NamedTuple):
    label: Any
    total: int | None


class _Document(NamedTuple):
    title: Any
    excerpt: Excerpt | None


class _WaitNotice(NamedTuple):
    sentence: str
    link_label: Any = ""
    address: str = ""


def _can_still_change(task: Task, children: Children) -> bool:
    if task.state not in FINAL_STATES or task.replayed_as is not None:
        return True
    return any(state not in FINAL_STATES for state in children.counts)


def _blocker_ids(why: Waiting | None) -> list[str]:
    if why is None:
        return []
    task_ids = [*why.detail.get("holders", ()), *why.detail.get("unknown_children", ())]
    if "head_task_id" in why.detail:
        task_ids.append(why.detail["head_task_id"])
    return task_ids


def _wait_notice(task: Task, waiting: Waiting) -> _WaitNotice:
    sentence = reasons.sentence(waiting)
    if task.fairness_key is not None and waiting.reason in reasons.FAIRNESS_KEY_REASONS:
        return _WaitNotice(sentence, _("View the key"), key_links.page(task.queue_id, task.fairness_key))
    if waiting.reason is Reason.QUEUE_HELD:
        return _WaitNotice(sentence, _("View the queue"), reverse("admin:tasks_app_queue_change", args=[task.queue_id]))
    return _WaitNotice(sentence)


def _other_holds(task: Task, why: Waiting) -> list[_WaitNotice]:
    return [_wait_notice(task, hold) for hold in wait_reasons.holds_on(task) if hold.reason is not why.reason]


def _tabs(task: Task, panel: Mapping[str, Any], query: Mapping[str, Any]) -> dict[str, Any]:
    children, may_read = panel["children"], panel["may_read"]
    tabs = {"timeline": _Tab(_("Timeline"), None)}
    if children.total or query.get("tab") == "children":
        tabs["children"] = _Tab(_("Child tasks"), children.total)
    if task.sequence_key:
        tabs["sequence"] = _Tab(_("Sequence"), sequences.places([task.namespace_id], task.sequence_key).count())
    if may_read:
        tabs["logs"] = _Tab(_("Logs"), task_tabs.logged_attempts(task).count())
    tabs["events"] = _Tab(_("Events"), task_tabs.events(task).count())
    selected = query["tab"] if query.get("tab") in tabs else "timeline"
    context: dict[str, Any] = {"tabs": tabs, "tab": selected}
    if selected == "children":
        context["listing"] = task_tabs.children_tab(children, query, may_read=may_read)
    elif selected == "sequence" and task.sequence_key:
        context["listing"] = sequences.sequence_tab(task.namespace_id, task.sequence_key, query, may_read=may_read)
    elif selected == "logs":
        context["listing"] = task_tabs.logs_tab(task, query)
    elif selected == "events":
        context["listing"] = task_tabs.events_tab(task, query, may_read=may_read)
    else:
        context["timeline"] = Timeline(task, children, now=panel["now"], may_read=may_read, page=query.get("page", 1))
    return context


def _contents(task: Task, unresolved_step: str | None) -> dict[str, Any]:
    """Returns the part of the context that needs `may_read`."""
    step = unresolved_step
    # An operator can correct a result that was entered, which needs an example too.
    if not step and is_dead_letter(task):
        step = next(iter(answered_steps(task)), None)
    example = example_result(task, step) if step else None
    latest_attempt = (
        Attempt.objects.filter(task_id=task.task_id, number=task.attempts).first() if unresolved_step else None
    )
    form_shows_payload = bool(unresolved_step) and not task.is_sensitive and not hides_arguments(task.payload)
    documents = {
        name: _Document(title, excerpt(text, SHOWN_CHARACTERS_MAX, document_address(task.task_id, name)))
        for name, title in _DOCUMENTS.items()
        if (text := _document(task, name)) is not None and not _is_hidden(task, name)
    }
    return {
        "error": _error(task.error),
        "documents": documents,
        "hides_arguments": not task.is_sensitive and hides_arguments(task.payload),
        # The form that resolves a step shows the payload (`given`), the attempt's error (`said`) and an example result.
        "form_shows_whole_payload": form_shows_payload and len(task.payload) <= HINT_CHARACTERS_MAX,
        "given": highlighted(shortened(task.payload, HINT_CHARACTERS_MAX)) if form_shows_payload else None,
        "said": None if latest_attempt is None else error_message(latest_attempt.error),
        "example": example and highlighted(shortened(example, HINT_CHARACTERS_MAX)),
    }


def _name(task: Task, key: str | None, *, may_read: bool) -> dict[str, Any]:
    """Returns what names the task on its page. For Celery, that includes the arguments, which its payload obscures."""
    celery_id = calls.celery_id(task.handler, key, task.payload)
    shows_arguments = celery_id and may_read and not task.is_sensitive
    return {"celery_id": celery_id, "call": calls.call(task.handler.handler, task.payload if shows_arguments else "")}


def _document(task: Task, name: str) -> str | None:
    return shown_payload(task.payload) if name == "payload" else getattr(task, name)


def _is_hidden(task: Task, document: str) -> bool:
    return bool(task.is_sensitive) and document in ("payload", "step")


def _error(text: str | None) -> dict[str, Any]:
    # Orbit sometimes stores an error of its own, with the worker's as its `cause`, which then has the traceback.
    error = json.loads(text or "{}", parse_int=str)  # Python refuses to parse an integer with very many digits.
    cause = _object(error.get("cause"))
    traceback = _object((cause or error).get("details")).get("traceback")
    return {
        "message": shortened(str(error.get("message") or ""), HINT_CHARACTERS_MAX),
        "cause": shortened(str(cause.get("message") or ""), HINT_CHARACTERS_MAX),
        "traceback": traceback if isinstance(traceback, str) else None,
    }


def _object(value: object) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}


def _calls(task: Task) -> list[tuple[str, Any, str]]:
    """Returns the examples that submit the same task with curl and Python, each as (name, label, code)."""
    if task.is_sensitive or len(task.payload) > SHOWN_CHARACTERS_MAX or hides_arguments(task.payload):
        return []
    return [("curl", "curl", as_curl(task)), ("python", "Python", as_python(task))]


def _tasks(task_ids: list[str]) -> list[Task]:
    tasks = Task.objects.filter(task_id__in=task_ids).only("handler").prefetch_related("handler")
    return list(tasks.order_by("task_id"))


def _related(task: Task) -> list[tuple[Any, str, Task | None]]:
    links = (
        (_("Parent task"), task.parent_task_id),
        (_("Replay of"), task.replayed_from),
        (_("Replayed as"), task.replayed_as),
        (_("Superseded by"), task.superseded_by),
    )
    present = [(label, task_id) for label, task_id in links if task_id]
    tasks_by_id = {related.task_id: related for related in _tasks([task_id for _label, task_id in present])}
    return [(label, task_id, tasks_by_id.get(task_id)) for label, task_id in present]


class Cancellation(NamedTuple):
    reason: str | None
    has_unfinished_children: bool


def cancellation_notice(task: Task, children: Children) -> Cancellation | None:
    is_stopping = task.state not in FINAL_STATES and task.cancel_requested_at is not None
    if task.state != TaskState.CANCELED and not is_stopping:
        return None
    events = Event.objects.filter(task_id=task.task_id, type__in=[EventType.CANCEL_REQUESTED, EventType.CANCELED])
    newest_first = events.order_by("-revision").values_list("data", flat=True)
    reasons = (json.loads(data or "{}").get("reason") for data in newest_first)
    reason = next(filter(None, reasons), None)
    if any(state not in FINAL_STATES for state in children.counts):
        return Cancellation(reason, has_unfinished_children=True)
    # All direct children have finished, but their own descendants may not have.
    return Cancellation(reason, children.total > 0 and count_unfinished(task.task_id).cancelable > 0)


def failed_child_address(task: Task, children: Children) -> str | None:
    """Returns the URL of the failed child to retry before this task, if any.

    A replay can inherit the children of its original, so it is checked even if it has submitted none itself.
    """
    if not is_dead_letter(task) or not (children.total or task.replayed_from):
        return None
    with reading() as tx:
        child_id = first_dead_child(tx, task.task_id)
    return child_id and task_address(child_id)


class InquiryNotice(NamedTuple):
    is_active: bool  # workers are being asked, so no operator needs to act yet
    status: str
    answer: str | None
    answered_at: datetime | None
    error: str | None


def inquiry_notice(task_id: str, *, may_read: bool) -> InquiryNotice | None:
    # An inquiry without `due_at` is over. It is then shown only if a worker was asked, and if it was not about a
    # restore.
    current = Inquiry.objects.exclude(due_at=None, asked_at=None).exclude(due_at=None, kind=InquiryKind.RESTORED)
    inquiry = current.filter(pk=task_id).first()
    if inquiry is None:
        return None
    is_active = is_being_checked(task_id)
    if is_active:
        status = gettext("Orbit is asking a worker whether the work was done. No action is needed yet.")
    elif inquiry.due_at is None:
        status = gettext("Orbit has stopped checking this task and will not restart it automatically.")
    else:
        status = gettext(
            "No worker is available to check the outcome. Start a worker for this task, or choose Resolve."
        )
    answer = None
    if inquiry.finding == Finding.UNDECIDED:
        answer = gettext("The worker could not tell.")
    elif inquiry.finding == Finding.NOT_DONE:  # With `due_at`, Orbit will ask again.
        answer = gettext("Not done, but the request could still arrive.") if inquiry.due_at else gettext("Not done.")
    return InquiryNotice(is_active, status, answer, inquiry.answered_at, inquiry.message if may_read else None)
