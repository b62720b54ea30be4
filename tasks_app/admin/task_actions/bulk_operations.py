"""The list of bulk operations, and the page on which an operator follows, stops and resumes one.

A large operation is stored in several rows, its *parts*. These pages list only the first, with the totals of all.
"""

from typing import Any, Final
from urllib.parse import urlencode

from django.contrib import admin, messages
from django.core.exceptions import PermissionDenied
from django.core.paginator import Paginator
from django.db.models import Q, QuerySet
from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.utils.translation import gettext_lazy as _
from django.utils.translation import gettext_noop

from tasks_app.admin.access import NO_TENANT, application_ids, namespace_ids
from tasks_app.admin.base import OrbitModelAdmin, Route
from tasks_app.admin.dashboard.index import clear_attention_cache
from tasks_app.admin.display import calls, columns, error_messages
from tasks_app.admin.forms.actions import LIST_FILTERS, STALE, operator_of_request
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain import audit
from tasks_app.domain.core.records import stopped
from tasks_app.domain.operators import bulk
from tasks_app.domain.operators.rights import Operator, Right
from tasks_app.errors import NotFound
from tasks_app.errors import PermissionDenied as DomainPermissionDenied
from tasks_app.ids import is_id
from tasks_app.instants import US_PER_SECOND, to_datetime
from tasks_app.models import BulkOperation, BulkVerb, Task

UNATTENDED_SECONDS: Final = 30  # if a batch is this late, the page says that no server runs the operation
RESULTS_PER_PAGE: Final = 50
TITLES: Final = {
    BulkVerb.REPLAY: _("Replay tasks"),
    BulkVerb.DISMISS: _("Dismiss tasks"),
    BulkVerb.CANCEL: _("Cancel tasks"),
    BulkVerb.RESOLVE: _("Resolve tasks"),
    BulkVerb.RUN_NOW: _("Run tasks now"),
}
DECISION_LABELS: Final = {"SUCCEEDED": _("Succeeded"), "FAILED": _("Failed"), "RETRY": _("Run again")}
# `bulk` stores these reasons in English. The calls mark them for translation.
gettext_noop("the task had already finished")
gettext_noop("somebody dismissed or changed the task after it was selected")
gettext_noop("the task was resolved or changed after it was selected")


@admin.register(BulkOperation)
class BulkOperationAdmin(OrbitModelAdmin):
    # An operation can span tenants, so a restricted operator sees their own, and those of their projects' users.
    tenant_path = NO_TENANT
    list_display = (
        "shown_action",
        "shown_status",
        "shown_progress",
        "shown_refused",
        "shown_user",
        "shown_reason",
        "shown_created",
    )
    list_filter = ("verb",)
    search_fields = ("=bulk_id", "=actor")
    search_help_text = _("Exact username or ID")
    unindexed_search = ("=actor",)
    # The counters cover only the first part of an operation. The panel shows the totals.
    hidden_fields = (
        *("form_key", "selection", "results", "selected", "done", "refused"),
        *("cancel_requested", "children_canceled", "children", "left_out", "updated_at"),
        *("decision", "run_at", "part", "run_by", "run_role", "run_application_id", "is_denied"),
    )
    panel_template = "orbit/bulk_panel.html"

    shown_user = columns.text_column("actor", _("user"))
    shown_reason = columns.text_column("reason", _("reason"))
    shown_created = columns.time_column("created_at", _("created"))

    @admin.display(description=_("action"))
    def shown_action(self, operation: BulkOperation) -> str:
        return str(TITLES[BulkVerb(operation.verb)])

    @admin.display(description=_("Status"))
    def shown_status(self, operation: Any) -> str:
        return _status(operation.progress)

    @admin.display(description=_("progress"))
    def shown_progress(self, operation: Any) -> str:
        return _("%(done)s of %(total)s done") % {"done": operation.progress.done, "total": operation.progress.selected}

    @admin.display(description=_("skipped"))
    def shown_refused(self, operation: Any) -> int:
        return int(operation.progress.refused)

    def complete(self, rows: list[Any]) -> None:
        """Adds `progress` to the listed operations. The parts of a large one have the same `form_key`."""
        for operation in rows:
            has_one_part = operation.selected < bulk.PART_MAX
            operation.progress = bulk.Progress([operation]) if has_one_part else bulk.progress_of(operation.form_key)

    def get_queryset(self, request: HttpRequest) -> QuerySet[BulkOperation]:
        rows: QuerySet[BulkOperation] = super().get_queryset(request)
        rows = rows.filter(part=0).defer("selection", "results")
        own_applications = application_ids(request)
        if own_applications is None:
            return rows
        is_own = Q(actor=operator_of_request(request).name)
        return rows.filter(is_own | Q(run_application_id__in=sorted(own_applications)))

    def panel(self, target: BulkOperation, operator: Operator) -> dict[str, Any]:
        verb = BulkVerb(target.verb)
        return {
            **_summary(bulk.progress_of(target.form_key)),
            "heading": TITLES[verb],
            "may_run": operator.may(bulk.RIGHTS[verb]),
        }

    def routes(self) -> list[Route]:
        return [("<str:bulk_id>/run/", self.operation_view, "tasks_app_bulk_operation")]

    def operation_view(self, request: HttpRequest, bulk_id: str) -> HttpResponse:
        if not is_id(bulk_id):
            raise Http404
        operator = operator_of_request(request)
        try:
            progress = bulk.get(operator, bulk_id)
            if request.method == "POST":
                _stop_or_resume(request, bulk_id)
                return redirect(request.get_full_path())
        except NotFound:
            raise Http404 from None
        except DomainPermissionDenied as error:
            raise PermissionDenied from error
        context = _summary(progress) | _results_page(request, progress)
        context["list_query"] = request.GET.get(LIST_FILTERS, "")
        context["stopped_query"] = _stopped_query(request, progress)
        if progress.remaining:
            context["seen"] = _seen(bulk_id, stops=progress.is_running)
        else:
            clear_attention_cache()  # the page stops refreshing, so the menu must have its final counts
        return self.render(request, "operation.html", TITLES[BulkVerb(progress.operation.verb)], **context)


def _stopped_query(request: HttpRequest, progress: bulk.Progress) -> str:
    """Returns the filters that list the workflows that have stopped since a cancel began, or "" if none has."""
    operation = progress.operation
    if operation.verb != BulkVerb.CANCEL:
        return ""
    since = Task.objects.filter(stopped.in_namespaces(namespace_ids(request)), finished_at__gte=operation.created_at)
    filters = {"attention": stopped.ATTENTION, "finished_at__gte": operation.created_at.isoformat()}
    return urlencode(filters) if since.exists() else ""


def _stop_or_resume(request: HttpRequest, bulk_id: str) -> None:
    stops = "stop" in request.POST
    if request.POST.get("seen", "") != _seen(bulk_id, stops=stops):
        messages.warning(request, STALE)
        return
    change = bulk.stop if stops else bulk.resume
    change(operator_of_request(request), bulk_id)


def _seen(bulk_id: str, *, stops: bool) -> str:
    """Identifies the decision that the button would undo."""
    return audit.latest_id(audit.history(bulk_id, "bulk.resume" if stops else "bulk.stop"))


def _summary(progress: bulk.Progress) -> dict[str, Any]:
    # Each of the `selected` tasks is `done`, `refused` (which the pages call "skipped") or `remaining`.
    return {
        "progress": progress,
        "operation": progress.operation,
        "created": columns.relative_time(progress.operation.created_at),
        "status": _status(progress),
        "is_unattended": _is_unattended(progress),
        "decision": DECISION_LABELS.get(progress.operation.decision or ""),
        "tried": progress.selected - progress.remaining,
        # A running task that was only asked to stop counts as done, but it has not been canceled yet.
        "completed": progress.done - progress.cancel_requested,
    }


def _status(progress: bulk.Progress) -> str:
    if progress.is_running:
        tone, label = "info", _("In progress")
    elif progress.remaining:
        tone, label = "warning", _("Stopped")
    else:
        # `left_out` counts the matching tasks that were not selected, because there were too many.
        has_missed_tasks = progress.refused or progress.operation.left_out
        tone = "warning" if has_missed_tasks else "success"
        label = _("Completed")
    return columns.badge(tone, label)


def _is_unattended(progress: bulk.Progress) -> bool:
    run_at = progress.operation.run_at
    if run_at is None or not progress.remaining:
        return False
    return bool(run_at < to_datetime(database_now_us() - UNATTENDED_SECONDS * US_PER_SECOND))


def _results_page(request: HttpRequest, progress: bulk.Progress) -> dict[str, Any]:
    only_refused = request.GET.get("show") == "skipped" and progress.refused > 0
    total = progress.refused if only_refused else progress.selected
    page = Paginator(range(total), RESULTS_PER_PAGE).get_page(request.GET.get("page"))
    offset = page.start_index() - 1
    results = bulk.results_of(progress, only_refused=only_refused, offset=offset, limit=RESULTS_PER_PAGE)
    start = calls.payload_start(may_read=operator_of_request(request).may(Right.READ_PAYLOAD))
    # Tasks that retention has deleted are missing from `tasks`.
    tasks = bulk.columns_of(list(results), "task_id", "handler__handler", start)
    call_texts = {task_id: calls.call(handler, payload) for task_id, handler, payload in tasks}
    rows = [(task_id, call_texts.get(task_id), _translated(result)) for task_id, result in results.items()]
    return {"only_refused": only_refused, "page": page, "rows": rows}


def _translated(result: bulk.Result | None) -> bulk.Result | None:
    if result is None or result.is_done:
        return result
    return bulk.Result(is_done=False, text=error_messages.translate(result.text))
