"""Admin pages of tasks, their attempts and events."""

from typing import Any

from django.contrib import admin
from django.db.models import Q, QuerySet
from django.http import HttpRequest
from django.utils.safestring import SafeString
from django.utils.translation import gettext_lazy as _
from unfold.contrib.filters.admin import ChoicesDropdownFilter

from tasks_app.admin import filters
from tasks_app.admin.actions import operator_of_request
from tasks_app.admin.base import OrbitModelAdmin, first_found
from tasks_app.admin.dead_letters import DeadLetterPages
from tasks_app.admin.task_actions import ACTIONS
from tasks_app.admin.task_page import TaskPage
from tasks_app.admin.task_summary import error_summary, state_badge, submitted_keys
from tasks_app.admin.tenants import OwnRelatedFilter, namespace_ids
from tasks_app.domain.operators.rights import Right
from tasks_app.fields import as_ascii
from tasks_app.ids import is_id
from tasks_app.models import Attempt, Event, IdempotencyRecord, Queue, ResourceKey, Task
from tasks_app.models.records import Operation
from tasks_app.states import TaskState

_BEHIND_EVERY_KEY = "\x7f"  # keys are printable ASCII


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
