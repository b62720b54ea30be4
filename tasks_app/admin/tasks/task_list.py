"""Serves the task list, with its columns, tabs, filters and search.

The parameter `attention` selects the tasks that need a person: the dead letters (DEAD) or the UNKNOWN tasks.

The columns read attributes that `Task` does not have. `page_rows`, `complete` and the change list add them. Empty
columns are removed to make room, and a bulk action is offered only if it may apply to some match.
"""

from collections.abc import Sequence, Set
from typing import Any, Final, NamedTuple

from django.contrib import admin
from django.db.models import Q, QuerySet
from django.http import HttpRequest, HttpResponse
from django.template.response import TemplateResponse
from django.urls import reverse
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext_lazy as _

from tasks_app.admin.access import filter_by_tenant, has_one_namespace
from tasks_app.admin.base import OrbitModelAdmin
from tasks_app.admin.display import calls, columns
from tasks_app.admin.forms.actions import operator_of_request
from tasks_app.admin.lists import filters
from tasks_app.admin.lists.paging import KeysetChangeList, Scanned
from tasks_app.admin.lists.search import SearchMode
from tasks_app.admin.tasks import reasons, task_filters, task_search, task_summary
from tasks_app.admin.tasks.task_filters import TagFilter, namespaces_with_tag
from tasks_app.admin.tasks.task_summary import error_message, state_badge
from tasks_app.admin.tasks.unknown_outcomes import IncidentFilter, list_details
from tasks_app.contract import celery_calls
from tasks_app.databases.index_hints import PRIMARY, using_index, with_ids
from tasks_app.domain.controls.replays import WAS_UNDONE
from tasks_app.domain.core.records import stopped
from tasks_app.domain.core.records.references import idempotency_keys
from tasks_app.domain.operators.rights import Right
from tasks_app.domain.reports import statistics, tag_counts
from tasks_app.domain.sequences.sequences import is_behind
from tasks_app.models import Queue, Task, Wait
from tasks_app.states import LEASED, REPLAYABLE, UNFINISHED, Lane, TaskState

_TOOLTIP_CHARACTERS_MAX: Final = 500
_LEASED_CONDITIONS: Final = ("held", "slow", "stopping")
_BULK_ACTIONS: Final = (
    ("resolve", _("Resolve all that match"), Right.RECONCILE, {TaskState.UNKNOWN}),
    ("replay", _("Replay all that match"), Right.REPLAY_MANY, REPLAYABLE),
    ("dismiss", _("Dismiss all that match"), Right.DISMISS_MANY, {TaskState.FAILED}),
    ("run-now", _("Run all now"), Right.RUN_NOW_MANY, {TaskState.SCHEDULED}),
    ("cancel", _("Cancel all that match"), Right.CANCEL_MANY, UNFINISHED),
)

_NAMESPACE_FILTER: Final = "namespace__namespace_id__exact"
_QUEUE_FILTER: Final = "queue__queue_id__exact"
_OWNER_FILTERS: Final = {_NAMESPACE_FILTER: "namespace_id__in", _QUEUE_FILTER: "queue_id__in"}
_TAB_PARAMETERS: Final = ("state__exact", "attention", "question")
_TABS: Final[tuple[tuple[Any, dict[str, str]], ...]] = (
    (_("All"), {}),
    (_("Scheduled or waiting"), {"state__exact": TaskState.SCHEDULED}),
    (_("Retrying"), {"question": "retrying"}),
    (_("Ready"), {"state__exact": TaskState.READY}),
    (_("Running"), {"question": "held"}),
    (_("Succeeded"), {"state__exact": TaskState.SUCCEEDED}),
    (_("Failed"), {"state__exact": TaskState.FAILED}),
    (_("Canceled"), {"state__exact": TaskState.CANCELED}),
    (_("Dead letters"), {"attention": "DEAD"}),
    (_("Unknown outcomes"), {"attention": "UNKNOWN"}),
)


class TaskList(OrbitModelAdmin):
    list_per_page = 25  # The theme renders two widget templates per row, which takes longer than the queries.
    list_select_related = ("queue__namespace__application", "handler")
    list_filter = (
        task_filters.StateFilter,
        task_filters.AttentionFilter,
        IncidentFilter,
        ("namespace", task_filters.OwnerFilter),
        ("queue", task_filters.OwnerFilter),
        task_filters.HandlerFilter,
        task_filters.FairnessKeyFilter,
        task_filters.PayloadFilter,
        filters.CreatedFilter,
        task_filters.CreatedFromFilter,
        task_filters.CreatedBeforeFilter,
        task_filters.ErrorCodeFilter,
        task_filters.SituationFilter,
        task_filters.WorkerFilter,
        task_filters.PriorityFilter,
        task_filters.TagFilter,  # last, because it replaces the index that other filters have chosen
    )
    list_filter_submit = True
    search_fields = ("=task_id",)
    search_help_text = _("ID, key, tag, handler, argument or error")
    list_before_template = "orbit/task_list.html"

    def search_modes(self, request: HttpRequest) -> list[SearchMode]:
        return task_search.search_modes(request)

    def scanned(self, request: HttpRequest, rows: QuerySet[Any]) -> Scanned:
        """Chooses the index for the list's scan. It orders each namespace separately, so each is one of `parts`."""
        namespaces = task_filters.listed_namespace_ids(request)
        if namespaces is None:
            return Scanned(rows, PRIMARY)
        parts = [Q(namespace_id=namespace_id) for namespace_id in namespaces] if len(namespaces) > 1 else []
        return Scanned(rows, "task_in_namespace", Q(namespace_id__in=namespaces), parts)

    def changelist_view(self, request: HttpRequest, extra_context: dict[str, Any] | None = None) -> HttpResponse:
        response: HttpResponse = super().changelist_view(request, extra_context)
        context = response.context_data if isinstance(response, TemplateResponse) else None
        if context and "cl" in context:
            change_list = context["cl"]
            context["tabs"] = tabs(request, change_list)
            change_list.empty_search_notes = task_search.empty_search_notes(request, change_list)
            usable = _usable_actions(request, change_list)
            context["list_buttons"] = _buttons(request, change_list, usable)
            _offer_for_selection(context, usable)
            _remove_empty_columns(change_list)
        return response

    created = columns.time_column("created_at", _("Created"))
    started = columns.time_column("started_at", _("started at"))
    updated = columns.time_column("updated_at", _("Updated"))
    next_attempt = columns.time_column("available_at", _("Next attempt"))

    def get_list_display(self, request: HttpRequest) -> tuple[str, ...]:
        states = _possible_states(request)
        may_read = operator_of_request(request).may(Right.READ_PAYLOAD)
        details = "details_with_message" if may_read else "details"
        time = "created"
        error = "error_with_message" if may_read else "error_without_message"
        queue = "queue_name" if has_one_namespace(request) else "queue_and_owner"
        action = ("row_action",) if operator_of_request(request).may(Right.RUN_NOW) else ()
        if request.GET.getlist("question") == ["retrying"]:
            return ("handler_and_key", error, "tag_links", queue, "attempt_count", "priority", "next_attempt", *action)
        if states == {TaskState.FAILED}:
            details, time = error, "updated"
        elif states == {TaskState.UNKNOWN}:
            time = "updated"
        elif states <= LEASED:
            time = "started"
        return (
            "handler_and_key",
            details,
            "shown_state",
            "tag_links",
            queue,
            "attempt_count",
            "priority",
            "run_time",
            time,
            *action,
        )

    def page_rows(self, request: HttpRequest, rows: QuerySet[Any]) -> QuerySet[Any]:
        may_read = operator_of_request(request).may(Right.READ_PAYLOAD)
        return task_summary.with_run_time(calls.with_payload_start(rows, may_read=may_read))

    def complete(self, rows: list[Any]) -> None:
        """Adds what the columns need to the tasks of one page."""
        keys = idempotency_keys([task.task_id for task in rows])
        waits = reasons.phrases(rows)
        suspended = reasons.suspended_ids(rows)
        waits |= list_details(rows)
        have_waited = set(Wait.objects.filter(pk__in=[task.pk for task in rows]).values_list("pk", flat=True))
        canceled_replays = [task.pk for task in rows if task.replayed_from and task.state == TaskState.CANCELED]
        undone = set(with_ids(Task, canceled_replays).filter(WAS_UNDONE).values_list("pk", flat=True))
        stopped_ids = stopped.among([task.pk for task in rows if stopped.may_apply(task.state, task.steps)])
        waits |= dict.fromkeys(stopped_ids, str(_("Canceled halfway")))
        for task in rows:
            task.is_stopped = task.pk in stopped_ids
            # This replay was taken back, so only its original can be replayed.
            task.is_undone = task.pk in undone
            task.has_waited = task.pk in have_waited
            task.submitted_key, task.waiting_for = keys.get(task.task_id), waits.get(task.task_id)
            task.is_suspended = task.task_id in suspended

    @admin.display(description=_("task"))
    def handler_and_key(self, task: Any) -> SafeString:
        key = task.submitted_key
        below = SafeString()
        if task.payload_start:
            arguments = calls.arguments_text(task.payload_start)
            below += format_html('<span class="orbit-arguments" title="{0}">({0})</span>', arguments)
        name = calls.celery_id(task.handler, key, task.payload_start) or calls.chosen_key(key)
        if name or not task.payload_start:
            below += format_html('<span class="orbit-line-more">{}</span>', columns.clipped(name or task.task_id))
        handler = format_html('<span class="orbit-call" title="{0}"><bdi>{0}</bdi></span>', task.handler.handler)
        return format_html('{}<span class="orbit-call-details">{}</span>', handler, below)

    @admin.display(description=_("Tags"))
    def tag_links(self, task: Any) -> str:
        return task_filters.tag_links(task) or columns.EMPTY

    @admin.display(description=_("Run time"))
    def run_time(self, task: Any) -> str:
        return task_summary.run_time_text(task, task.listed_at_us)

    @admin.display(description=_("state"))
    def shown_state(self, task: Any) -> SafeString:
        return state_badge(task, is_suspended=task.is_suspended)

    @admin.display(description=_("Details"))
    def details(self, task: Any) -> SafeString:
        return _details(task, message="")

    @admin.display(description=_("Details"))
    def details_with_message(self, task: Any) -> SafeString:
        return _details(task, message=_message(task))

    @admin.display(description=_("error"))
    def error_without_message(self, task: Any) -> SafeString:
        return columns.two_lines(task.error_code, None)

    @admin.display(description=_("error"))
    def error_with_message(self, task: Any) -> SafeString:
        return columns.two_lines(task.error_code, _message(task))

    @admin.display(description=_("queue"))
    def queue_and_owner(self, task: Task) -> SafeString:
        return columns.two_lines(task.queue.name, str(task.queue.namespace))

    @admin.display(description=_("queue"))
    def queue_name(self, task: Task) -> SafeString:
        return columns.two_lines(task.queue.name, None)

    @admin.display(description=_("attempts"))
    def attempt_count(self, task: Any) -> str:
        """Shows the limit only if it is fixed. Each wait raises it, and Celery keeps its own."""
        if task.has_waited or task.handler.handler_version == celery_calls.VERSION:
            return str(task.attempts)
        return _("%(attempts)d of %(limit)d") % {"attempts": task.attempts, "limit": task.max_attempts}

    @admin.display(description=_("Action"))
    def row_action(self, task: Task) -> str:
        return self.row_button(task, "run-now") if task.lane == Lane.BACK_OFF else columns.EMPTY


def _details(task: Any, *, message: str) -> SafeString:
    is_reserved = task.state == TaskState.RESERVED
    reason = str(_("Offered to a worker, not started yet")) if is_reserved else task.waiting_for
    if reason:
        lines = columns.two_lines(reason, ": ".join(filter(None, (task.error_code, message))))
        return format_html('<span class="orbit-reason">{}</span>', lines)
    return columns.two_lines(task.error_code, message)


def _message(task: Task) -> str:
    return columns.shortened(error_message(task.error), _TOOLTIP_CHARACTERS_MAX)


def _remove_empty_columns(change_list: KeysetChangeList) -> None:
    tasks, empty = change_list.result_list, set()
    if not any(task.waiting_for or task.error_code or task.state == TaskState.RESERVED for task in tasks):
        empty |= {"details", "details_with_message"}
    if all(task.run_us is None and task.started_at is None for task in tasks):
        empty.add("run_time")
    if not any(task.tags for task in tasks):
        empty.add("tag_links")
    elif not any(task.priority for task in tasks):  # The tags need the space more than a column of zeros.
        empty.add("priority")
    if not any(task.lane == Lane.BACK_OFF for task in tasks):
        empty.add("row_action")
    change_list.list_display = [name for name in change_list.list_display if name not in empty]


def _possible_states(request: HttpRequest) -> set[str]:
    """Returns the states that the tasks which match the list's filters can have."""
    # A repeated parameter matches any of its values, so it is not used to rule out states.
    params = {name: values[0] for name, values in request.GET.lists() if len(values) == 1}
    if params.get("attention"):
        return {task_filters.STATE_BY_ATTENTION.get(str(params["attention"]), TaskState.UNKNOWN)}
    if params.get("state__exact"):
        return {str(params["state__exact"])}
    if params.get("question") in _LEASED_CONDITIONS or params.get("worker"):
        return set(LEASED)
    if params.get("incident"):
        return {TaskState.UNKNOWN}
    if params.get("question") == "late":
        return {TaskState.READY}
    if params.get("question") == "retrying":
        return {TaskState.SCHEDULED}
    return set(UNFINISHED if params.get("question") == "overdue" else TaskState)


def _usable_actions(request: HttpRequest, change_list: KeysetChangeList) -> set[str]:
    """Returns the bulk actions that may apply to some match.

    If all matches are on this page, they are checked one by one. Otherwise only the filters can rule an action out.
    """
    if not change_list.result_list:
        return set()
    for_stopped = {"dismiss"} if any(task.is_stopped for task in change_list.result_list) else set()
    has_other_pages = change_list.first_address or change_list.previous_address or change_list.next_address
    has_scan_stopped_early = bool(change_list.scanned_rows)
    if has_other_pages or has_scan_stopped_early:
        states = _possible_states(request)
        usable = {action for action, _label, _right, applies_to in _BULK_ACTIONS if not states.isdisjoint(applies_to)}
        return usable | for_stopped
    return for_stopped | {
        action
        for action, _label, _right, applies_to in _BULK_ACTIONS
        for task in change_list.result_list
        if task.state in applies_to and not _is_exempt(task, action)
    }


def _is_exempt(task: Any, action: str) -> bool:
    """Whether the bulk action would skip this task, although it applies to the task's state."""
    if action == "run-now":
        return bool(task.is_suspended) or is_behind(task)
    if action == "replay" and task.is_undone:
        return True
    # A task is replayed or dismissed once. A superseded one was replaced by a later call.
    return action in ("replay", "dismiss") and bool(task.replayed_as or task.superseded_by or task.dismissed_at)


def _offer_for_selection(context: dict[str, Any], usable: set[str]) -> None:
    """Keeps only the usable actions in the menu for ticked tasks. If none is left, removes the checkboxes too."""
    if context["action_form"] is None:
        return
    menu = context["action_form"].fields["action"]
    blank, *actions = menu.choices
    offered = [(name, label) for name, label in actions if name.removesuffix("_selected").replace("_", "-") in usable]
    menu.choices = [blank, *offered]
    if not offered:
        context["action_form"] = None
        context["cl"].list_display = [name for name in context["cl"].list_display if name != "action_checkbox"]


def _buttons(request: HttpRequest, change_list: KeysetChangeList, usable: set[str]) -> list[tuple[Any, str]]:
    # If the scan has stopped early (`scanned_rows`), there may be matches although this page is empty.
    if not change_list.result_list and not change_list.scanned_rows:
        return []
    operator, query = operator_of_request(request), change_list.get_query_string()
    buttons = [
        (label, reverse("admin:tasks_app_bulk", args=[action]) + query)
        for action, label, right, _states in _BULK_ACTIONS
        if operator.may(right) and action in usable
    ]
    if _possible_states(request) == {TaskState.UNKNOWN}:
        buttons.append((_("View all incidents"), reverse("admin:tasks_app_unknown")))
    if operator.may(Right.EXPORT_TASKS):
        buttons.append((_("Export"), reverse("admin:tasks_app_task_export") + query))
    return buttons


class Tab(NamedTuple):
    label: Any
    address: str
    is_current: bool
    total: str | None


def tabs(request: HttpRequest, change_list: KeysetChangeList) -> list[Tab]:
    current = {name: request.GET[name] for name in _TAB_PARAMETERS if request.GET.get(name)}
    # An incident has only UNKNOWN tasks, so a tab's link removes that filter too.
    cleared = dict.fromkeys([*_TAB_PARAMETERS, IncidentFilter.parameter_name])
    other_filters = change_list.get_filters_params().keys() - cleared.keys()
    totals = _totals(request, change_list.query, other_filters)
    return [
        Tab(label, change_list.get_query_string(cleared | params), params == current, total)
        for (label, params), total in zip(_TABS, totals, strict=True)
    ]


def _totals(request: HttpRequest, search: str, filters: Set[str]) -> Sequence[str | None]:
    # Tabs have counts only where an index can supply them: without a search, by namespace and either queue or tag.
    if search:
        return [None] * len(_TABS)
    tag = request.GET.get(TagFilter.parameter_name, "").strip()
    if tag and filters <= {TagFilter.parameter_name, _NAMESPACE_FILTER}:
        counts = tag_counts.of_tag(namespaces_with_tag(request, tag), tag)
        return [_tag_total(params, counts) for _label, params in _TABS]

    has_only_owner_filters = filters <= _OWNER_FILTERS.keys()
    if not has_only_owner_filters:
        return [None] * len(_TABS)
    queues = _listed_queues(request)
    totals = []
    for _label, params in _TABS:
        # The index of dead letters has no column for the queue, so it cannot count those of one queue.
        is_counted = queues and not (_QUEUE_FILTER in filters and params.get("attention") == "DEAD")
        totals.append(statistics.count_text(_count(params, queues)) if is_counted else None)
    return totals


def _tag_total(params: dict[str, str], counts: tag_counts.TagCounts) -> str:
    match params:
        case {"question": "retrying"}:
            count = counts.retrying
        case {"question": "held"}:
            count = counts.in_states(LEASED)
        case {"attention": "DEAD"}:
            count = counts.dead_letters
        case {"state__exact": state} | {"attention": state}:
            count = counts.by_state[state]
        case _:
            count = counts.total
    return f"{count.tasks:,}+" if count.is_minimum else f"{count.tasks:,}"


def _listed_queues(request: HttpRequest) -> dict[str, str]:
    """Returns the namespace's ID by queue ID, for the queues that the list covers."""
    lookups = {lookup: request.GET.getlist(name) for name, lookup in _OWNER_FILTERS.items() if name in request.GET}
    queues = filter_by_tenant(request, Queue.objects.filter(**lookups), "application_id")
    return dict(queues.values_list("queue_id", "namespace_id"))


def _count(params: dict[str, str], queues: dict[str, str]) -> int:
    index, column, condition = "task_in_state", "state", Q(queue_id__in=list(queues))
    match params:
        case {"question": "retrying"}:
            return statistics.count_retrying(list(queues))
        case {"question": "held"}:
            condition &= Q(state__in=sorted(LEASED))
        case {"attention": "DEAD"}:
            index, column = "task_needing_attention", "attention"
            condition = Q(namespace_id__in=set(queues.values()), attention="DEAD")
        case {"state__exact": state} | {"attention": state}:
            condition &= Q(state=state)
    tasks = using_index(Task.objects.filter(condition), index).order_by()
    return tasks.values(column)[: statistics.COUNTED_MAX + 1].count()  # The index has this column, so no row is read.
