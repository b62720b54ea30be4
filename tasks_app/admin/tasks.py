"""Admin pages of tasks, their attempts and events."""

from typing import Any

from django.contrib import admin
from django.db.models import Q, QuerySet
from django.http import HttpRequest
from django.utils.safestring import SafeString
from django.utils.translation import gettext_lazy as _
from unfold.contrib.filters.admin import ChoicesDropdownFilter

from tasks_app.admin import filters, task_search
from tasks_app.admin.actions import operator_of_request
from tasks_app.admin.base import OrbitModelAdmin
from tasks_app.admin.dead_letters import DeadLetterPages
from tasks_app.admin.search import SearchMode
from tasks_app.admin.task_actions import ACTIONS
from tasks_app.admin.task_page import TaskPage
from tasks_app.admin.task_summary import error_summary, state_badge, submitted_keys
from tasks_app.admin.tenants import OwnRelatedFilter, namespace_ids
from tasks_app.domain.operators.rights import Right
from tasks_app.models import Attempt, Event, IdempotencyRecord, Queue, Task
from tasks_app.models.records import Operation
from tasks_app.states import TaskState


@admin.register(Task)
class TaskAdmin(TaskPage, DeadLetterPages):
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
    object_actions = ACTIONS
    list_before_template = "orbit/task_list.html"

    @admin.display(description=_("state"))
    def shown_state(self, task: Task) -> SafeString:
        return state_badge(task)

    @admin.display(description=_("error"))
    def what_failed(self, task: Task) -> str:
        return error_summary(task)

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

    def search_modes(self, request: HttpRequest) -> list[SearchMode]:
        return task_search.search_modes(request)

    def scanned(self, request: HttpRequest, rows: QuerySet[Any]) -> QuerySet[Any]:
        """Only one namespace, if the list is filtered by it or by a queue: an index holds its tasks in order."""
        namespace_id = request.GET.get("namespace__namespace_id__exact")
        if not namespace_id and (queue_id := request.GET.get("queue__queue_id__exact")):
            namespace_id = Queue.objects.filter(queue_id=queue_id).values_list("namespace_id", flat=True).first()
        return rows.filter(namespace_id=namespace_id) if namespace_id else rows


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
    search_fields = ("=idempotency_key", "=record_id", "=task_id")
    search_help_text = _("An idempotency key or a task id, whole")
    unindexed_search = ("=task_id",)
    hidden_fields = ("digest",)

    def indexed_conditions(self, request: HttpRequest, term: str) -> list[Q]:
        """The index of keys starts with the namespace and the operation."""
        by_key = Q(namespace_id__in=namespace_ids(request), operation__in=Operation.values, idempotency_key=term)
        return [by_key, Q(record_id=term)]
