"""Registers the admin pages of tasks, dead letters, attempts, events and idempotency records."""

from typing import Any

from django.contrib import admin
from django.db.models import Q
from django.http import HttpRequest, HttpResponse
from django.utils.translation import gettext_lazy as _

from tasks_app.admin.access import application_ids, namespace_ids
from tasks_app.admin.base import OrbitModelAdmin, Route
from tasks_app.admin.display import columns
from tasks_app.admin.display.columns import relative_time
from tasks_app.admin.forms.actions import operator_of_request
from tasks_app.admin.links import may_view
from tasks_app.admin.lists import filters
from tasks_app.admin.task_actions import cancel_actions, replay_actions, resolve_actions, wake_actions
from tasks_app.admin.task_actions.bulk_selection import BulkSelectionPages
from tasks_app.admin.task_actions.submit import SubmitPage
from tasks_app.admin.tasks.sequences import HaltedSequencePages
from tasks_app.admin.tasks.task_export import TaskExport
from tasks_app.admin.tasks.task_list import TaskList
from tasks_app.admin.tasks.task_page import TaskPage
from tasks_app.admin.tasks.timeline import is_retry
from tasks_app.admin.tasks.unknown_outcomes import UnknownOutcomePages
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain import retention
from tasks_app.domain.operators.rights import Right
from tasks_app.domain.reports import attention
from tasks_app.instants import to_datetime
from tasks_app.models import Attempt, Event, IdempotencyRecord, Task
from tasks_app.models.records import Operation


class DeadLetterPages(BulkSelectionPages):
    def routes(self) -> list[Route]:
        return [("dead-letters/", self.groups_view, "tasks_app_dead_letters"), *super().routes()]

    def groups_view(self, request: HttpRequest) -> HttpResponse:
        self.authorize(request)
        now_us, operator = database_now_us(), operator_of_request(request)
        groups, is_cut = attention.dead_groups(application_ids(request))

        def ago(at_us: int) -> str:
            return relative_time(to_datetime(at_us), now_us)

        context = {
            "groups": [(group, ago(group.first_at), ago(group.last_at)) for group in groups],
            "opts": None,
            "content_title": _("Dead letters"),
            "is_cut": is_cut,
            "grouped_max": attention.GROUPED_MAX,
            "kept_days": retention.dead_letters_days(),
            "may_replay": operator.may(Right.REPLAY_MANY),
            "may_dismiss": operator.may(Right.DISMISS_MANY),
        }
        return self.render(request, "dead_letters.html", _("Dead letters"), **context)


@admin.register(Task)
class TaskAdmin(SubmitPage, TaskExport, TaskList, TaskPage, UnknownOutcomePages, DeadLetterPages, HaltedSequencePages):
    """`UnknownOutcomePages` must come before `DeadLetterPages`, whose `bulk/<action>/` also matches `bulk/resolve/`."""

    actions = ("resolve_selected", "replay_selected", "dismiss_selected", "run_now_selected", "cancel_selected")
    object_actions = (
        *resolve_actions.ACTIONS,
        *resolve_actions.CORRECTION_ACTIONS,
        *wake_actions.SIGNAL_ACTIONS,
        *replay_actions.ACTIONS,
        *wake_actions.RUN_NOW_ACTIONS,
        *cancel_actions.ACTIONS,
    )


class _TaskRecordAdmin(OrbitModelAdmin):
    is_large = True
    created = columns.time_column("created_at", _("Created"))

    @admin.display(description=_("task"))
    def task_link(self, row: Any) -> str:
        return columns.task_link(row.task_id, getattr(row, "task_handler", None))

    task_text = columns.text_column("task_id", _("task"))

    def get_list_display(self, request: HttpRequest) -> tuple[str, ...]:
        task = "task_link" if may_view(request, Task) else "task_text"
        return tuple(task if name == "task_link" else name for name in super().get_list_display(request))

    def complete(self, rows: list[Any]) -> None:
        """Adds the handler's name to the rows of a list's page."""
        tasks = Task.objects.filter(pk__in={row.task_id for row in rows} - {None})
        handlers = {task.pk: task.handler.handler for task in tasks.only("handler").prefetch_related("handler")}
        for row in rows:
            row.task_handler = handlers.get(row.task_id)


@admin.register(Attempt)
class AttemptAdmin(_TaskRecordAdmin):
    tenant_path = "task__namespace_id"
    list_display = ("attempt", "task_link", "outcome", "worker", "started", "finished")
    list_filter = ("state", filters.CreatedFilter)
    list_filter_submit = True
    search_fields = ("=attempt_id", "=task_id", "=worker_name", "=session_id")
    search_help_text = _("Attempt ID, task ID, worker name or session ID")
    unindexed_search = ("=worker_name", "=session_id")
    hidden_fields = ("report_digest", "runs_until", "has_ended")
    payload_fields = ("result", "error", "late_report", "progress_message")

    worker = columns.text_column("worker_name", _("Worker name"))
    started = columns.time_column("started_at", _("started at"))
    finished = columns.time_column("finished_at", _("finished at"))

    def get_fields(self, request: HttpRequest, obj: Any = None) -> list[str]:
        """Hides an empty result, which would mislead, because the task's row usually stores the result instead."""
        has_no_result = obj is not None and obj.result is None
        return [name for name in super().get_fields(request, obj) if not (name == "result" and has_no_result)]

    @admin.display(description=_("state"))
    def outcome(self, row: Attempt) -> str:
        if row.snoozed_until:
            return str(_("Snoozed"))
        return str(_("Retried") if is_retry(row) else row.get_state_display())

    @admin.display(description=_("attempt"))
    def attempt(self, row: Attempt) -> str:
        return _("Attempt %(number)d") % {"number": row.number}


@admin.register(Event)
class EventAdmin(_TaskRecordAdmin):
    list_display = ("type", "task_link", "state", "revision", "created")
    list_filter = ("type", filters.CreatedFilter)
    list_filter_submit = True
    search_fields = ("=event_id", "=task_id")
    search_help_text = _("Event ID or task ID")
    payload_members = {"data": "message"}  # Showing `data["message"]` requires the permission to read payloads.


@admin.register(IdempotencyRecord)
class IdempotencyRecordAdmin(_TaskRecordAdmin):
    list_display = ("key", "task_link", "operation", "namespace", "created")
    list_filter = (filters.CreatedFilter,)
    list_filter_submit = True
    search_fields = ("=idempotency_key", "=record_id", "=task_id")
    search_help_text = _("Idempotency key or task ID")
    unindexed_search = ("=task_id",)
    hidden_fields = ("digest", "call_digest")

    key = columns.text_column("idempotency_key", _("idempotency key"))

    def indexed_conditions(self, request: HttpRequest, term: str) -> list[Q]:
        """Names the namespaces and operations too, because the index of keys starts with those columns."""
        by_key = Q(namespace_id__in=namespace_ids(request), operation__in=Operation.values, idempotency_key=term)
        return [by_key, Q(record_id=term)]
