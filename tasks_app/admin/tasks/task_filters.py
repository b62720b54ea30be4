"""Defines the filters of the task list, and the links that filter it by a tag.

A scan could need many pages to reach a few old matches. So a filter may also tell the list where to look, by changing
the request's `paging.Scan`:

    mark_indexed   an index or a list of IDs answers the condition, so the table need not be scanned
    _in_index      the same, and only this part of an index is scanned (`narrowed`)
    within_keys    no match lies outside this range of IDs (`key_range`)

Each of these must cover all of the filter's matches. The conditions of all filters apply in any case, so if one filter
overwrites another's `narrowed`, only the speed changes. The filters for a state and a fairness key avoid their index if
it has too many matches to sort by ID for each page.

The filter for a tag reads the table of tags (`g` in SQL). If a tag has too many tasks to list, `TaggedTasks` supplies
their IDs page by page, narrowed by the other filters.
"""

from abc import abstractmethod
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any, Final

from django import forms
from django.core.exceptions import PermissionDenied
from django.db.models import OuterRef, Q, QuerySet, Subquery
from django.db.models.lookups import IsNull
from django.http import HttpRequest
from django.utils import timezone
from django.utils.html import format_html, format_html_join
from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from tasks_app import limits
from tasks_app.admin.access import TenantRelatedFilter, application_ids, namespace_ids
from tasks_app.admin.display import key_links
from tasks_app.admin.display.labels import state_label
from tasks_app.admin.forms.actions import operator_of_request
from tasks_app.admin.links import task_list_address
from tasks_app.admin.lists import search
from tasks_app.admin.lists.filters import (
    ConditionFilter,
    CreatedFilter,
    NameFilter,
    PlainLabel,
    handlers_named,
    parse_time,
    reject,
    sessions_named,
    within_keys,
)
from tasks_app.admin.lists.json_search import payload_contains
from tasks_app.admin.lists.paging import Scanned, mark_indexed, scan_of
from tasks_app.contract.limits import decode_tags
from tasks_app.databases.dialect import Query
from tasks_app.databases.index_hints import PRIMARY, using_index
from tasks_app.domain.core.records import stopped, tags
from tasks_app.domain.operators.rights import Right
from tasks_app.domain.reports.attention import LATE_SECONDS, seconds_ago
from tasks_app.ids import LEAD_US, id_floor, is_id
from tasks_app.instants import US_PER_SECOND
from tasks_app.models import Application, Namespace, Queue, Task, TaskTag
from tasks_app.states import LEASED, UNFINISHED, Lane, TaskState

LONG_SECONDS: Final = 600  # the "10 minutes" in the labels of `SituationFilter`
PAYLOAD_RANGE_SECONDS: Final = 86_400
_KEY_INDEX: Final = "task_of_fairness_key"


def _in_state(state: TaskState) -> Callable[[HttpRequest], Q]:
    def condition(request: HttpRequest) -> Q:
        in_state = Q(queue_id__in=_queue_ids(request), state=state)
        # With many matches, a plain scan is used, because sorting them all for each page would be slow.
        if _has_many_entries("task_in_state", in_state):
            return Q(state=state)
        return _in_index(request, "task_in_state", in_state)

    return condition


class StateFilter(ConditionFilter):
    title = _("state")
    parameter_name = "state__exact"
    options = {state.value: (state_label(state), _in_state(state)) for state in TaskState}


def _needing_attention(attention: str) -> Callable[[HttpRequest], Q]:
    def condition(request: HttpRequest) -> Q:
        namespaces = listed_namespace_ids(request) or namespace_ids(request)
        return _in_index(request, "task_needing_attention", Q(namespace_id__in=namespaces, attention=attention))

    return condition


def _stopped(request: HttpRequest) -> Q:
    # The database starts from the table of stopped workflows, and finds each task by its primary key.
    return _in_index(request, PRIMARY, stopped.in_namespaces(listed_namespace_ids(request) or namespace_ids(request)))


STATE_BY_ATTENTION: Final = {
    "DEAD": TaskState.FAILED,
    "UNKNOWN": TaskState.UNKNOWN,
    stopped.ATTENTION: TaskState.CANCELED,
}


class AttentionFilter(ConditionFilter):
    title = _("Needs attention")
    parameter_name = "attention"
    options = {
        "UNKNOWN": (_("Unknown outcomes"), _needing_attention("UNKNOWN")),
        "DEAD": (_("Dead letters"), _needing_attention("DEAD")),
        stopped.ATTENTION: (_("Stopped workflows"), _stopped),
    }


def _leased(request: HttpRequest) -> Q:
    return _in_index(request, "task_to_claim", Q(queue_id__in=_queue_ids(request), state__in=sorted(LEASED)))


def _slow(request: HttpRequest) -> Q:
    return _leased(request) & Q(state=TaskState.RUNNING, started_at__lt=seconds_ago(LONG_SECONDS))


def _late(request: HttpRequest) -> Q:
    return Q(_in_state(TaskState.READY)(request), available_at__lt=seconds_ago(LONG_SECONDS))


def _retrying(request: HttpRequest) -> Q:
    retrying = Q(state=TaskState.SCHEDULED, lane=Lane.BACK_OFF)
    in_queues = Q(retrying, queue_id__in=_queue_ids(request))
    tasks = using_index(Task.objects.filter(in_queues), "task_to_claim")
    # The order is that of the index `task_to_claim`, and serves only to make the database use that index.
    # Otherwise PostgreSQL may choose `task_in_state`, in which it would also read every delayed task.
    in_order = tasks.order_by("queue_id", "handler_id", "tier", "dispatch_at").values_list("pk", flat=True)
    # The list is sorted by ID, so the database may walk the primary key and read every task. To prevent that, the
    # condition names the IDs if there are few, and otherwise their range. If there are too many even to find the range,
    # the list scans the table.
    task_ids = list(in_order[: search.INLINE_MAX + 1])
    if len(task_ids) <= search.INLINE_MAX:
        mark_indexed(request)
        return Q(retrying, pk__in=task_ids)
    if id_range := search.span_of(tasks):
        return _in_index(request, "task_to_claim", in_queues) & within_keys(request, Q(pk__range=id_range))
    return retrying


def _overdue(request: HttpRequest) -> Q:
    """Matches the tasks that a sweep should have changed more than `LATE_SECONDS` ago."""
    # The index begins with the application, so the query names all of them for an operator who is not restricted.
    applications = application_ids(request) or Application.objects.values_list("application_id", flat=True)
    overdue = Q(application_id__in=sorted(applications), wake_at__lt=seconds_ago(LATE_SECONDS))
    return _in_index(request, "task_to_wake", overdue)


def _stopping(request: HttpRequest) -> Q:
    return _leased(request) & Q(cancel_requested_at__isnull=False)


class SituationFilter(ConditionFilter):
    title = _("Condition")
    parameter_name = "question"
    options = {
        "held": (_("Running or reserved"), _leased),
        "slow": (_("Running for more than 10 minutes"), _slow),
        "late": (_("Ready for more than 10 minutes"), _late),
        "overdue": (_("Scheduled state change is overdue"), _overdue),
        "retrying": (_("Waiting for a retry"), _retrying),
        "retried": (_("More than one attempt"), Q(attempts__gt=1)),
        "lost": (_("An attempt was lost"), Q(losses__gt=0)),
        "yielded": (_("Yielded to a higher priority"), Q(yields__gt=0)),
        "stopping": (_("Cancellation requested, still running"), _stopping),
    }


# The states that another filter implies, by its parameter and value. The tag's tasks in other states need not be read.
_IMPLIED_STATES: Final[dict[str, dict[str, Collection[TaskState]]]] = {
    StateFilter.parameter_name: {state.value: [state] for state in TaskState},
    AttentionFilter.parameter_name: {kind: [state] for kind, state in STATE_BY_ATTENTION.items()},
    SituationFilter.parameter_name: {
        **dict.fromkeys(("held", "slow", "stopping"), LEASED),
        "late": [TaskState.READY],
        "retrying": [TaskState.SCHEDULED],
        "overdue": UNFINISHED,
    },
}


def listed_namespace_ids(request: HttpRequest) -> list[str] | None:
    """Returns the namespaces that the filters and the operator's tenants leave, or None for all."""
    filtered_ids = request.GET.getlist("namespace__namespace_id__exact")
    if not any(filtered_ids):
        queues = Queue.objects.filter(queue_id__in=list(filter(is_id, request.GET.getlist("queue__queue_id__exact"))))
        filtered_ids = list(queues.values_list("namespace_id", flat=True))
    if filtered_ids:
        return [namespace_id for namespace_id in namespace_ids(request) if namespace_id in filtered_ids]
    return None if application_ids(request) is None else namespace_ids(request)


def _queue_ids(request: HttpRequest) -> list[str]:
    """Returns the queues of the listed namespaces. The indexes that contain the state begin with the queue."""
    namespaces = listed_namespace_ids(request)
    queues = Queue.objects.all() if namespaces is None else Queue.objects.filter(namespace_id__in=namespaces)
    return list(queues.values_list("queue_id", flat=True))


def _in_index(request: HttpRequest, index: str, scope: Q) -> Q:
    mark_indexed(request)
    scan_of(request).narrowed = Scanned(Task.objects.all(), index, scope)
    return scope


def _has_many_entries(index: str, scope: Q) -> bool:
    tasks = using_index(Task.objects.filter(scope), index).order_by()
    return tasks[: search.INLINE_MAX + 1].count() > search.INLINE_MAX


class PriorityFilter(ConditionFilter):
    title = _("priority")
    parameter_name = "urgency"
    options = {
        str(priority): (str(priority), Q(priority=priority))
        for priority in range(limits.STRICT_PRIORITY_MAX, limits.STRICT_PRIORITY_MIN - 1, -1)
    }


class OwnerFilter(PlainLabel, TenantRelatedFilter):
    def has_output(self) -> bool:
        return True  # Django ignores the URL parameter of a filter that it hides for having only one choice.


class HandlerFilter(NameFilter):
    title = _("handler")
    parameter_name = "handler_name"

    def condition(self, request: HttpRequest, name: str) -> Q:
        return Q(handler__in=handlers_named(request, name))


class FairnessKeyFilter(NameFilter):
    title = _("Fairness key")
    parameter_name = "fairness_key"

    def condition(self, request: HttpRequest, name: str) -> Q:
        if not key_links.is_valid(name):
            return reject(request, key_links.invalid_key_message())
        # The state comes before the key in the index, so the query names the filtered states, or else all of them.
        states = [state for state in TaskState if state in request.GET.getlist(StateFilter.parameter_name)]
        of_key = Q(queue_id__in=_queue_ids(request), state__in=states or list(TaskState), fairness_key=name)
        if not _has_many_entries(_KEY_INDEX, of_key):
            return _in_index(request, _KEY_INDEX, of_key)
        # The key's tasks may all be old, so the scan is limited to their range of IDs.
        id_range = search.span_of(using_index(Task.objects.filter(of_key), _KEY_INDEX))
        if id_range is None:  # There are too many tasks to find their range.
            return Q(fairness_key=name)
        return Q(fairness_key=name) & within_keys(request, Q(pk__range=id_range))


def tasks_with_fairness_key(request: HttpRequest, key: str) -> QuerySet[Task]:
    of_key = Task.objects.filter(queue_id__in=_queue_ids(request), state__in=list(TaskState), fairness_key=key)
    return using_index(of_key, _KEY_INDEX)


class WorkerFilter(NameFilter):
    title = _("Running on worker")
    parameter_name = "worker"

    def condition(self, request: HttpRequest, name: str) -> Q:
        return _leased(request) & Q(session_id__in=sessions_named(request, name))


class ErrorCodeFilter(NameFilter):
    title = _("error code")
    parameter_name = "code"

    def condition(self, request: HttpRequest, name: str) -> Q:
        return Q(error_code=name)


class _TimeFilter(NameFilter):
    def choices(self, changelist: Any) -> Iterator[dict[str, Any]]:
        for choice in super().choices(changelist):
            field: forms.Field = choice["form"].fields[self.parameter_name]
            field.label = f"{self.title} ({timezone.get_current_timezone_name()})"
            field.widget.input_type = "datetime-local"
            yield choice

    def condition(self, request: HttpRequest, name: str) -> Q:
        at_us = parse_time(name)
        if at_us is None:
            message = gettext("%(filter)s: enter a date and time such as 2026-09-17T14:30.")
            return reject(request, message % {"filter": self.title})
        return self.bound(request, at_us)

    @abstractmethod
    def bound(self, request: HttpRequest, at_us: int) -> Q:
        """Returns the condition for the time that the operator has entered."""


class CreatedFromFilter(_TimeFilter):
    title = _("Created from")
    parameter_name = "created_from"

    def bound(self, request: HttpRequest, at_us: int) -> Q:
        return _created_from(request, at_us)


class CreatedBeforeFilter(_TimeFilter):
    title = _("Created before")
    parameter_name = "created_before"

    def bound(self, request: HttpRequest, at_us: int) -> Q:
        # The time in an ID can be later than `created_at`, so the range of IDs is wider, and only limits the scan.
        return within_keys(request, Q(pk__lt=id_floor(at_us + LEAD_US))) & Q(created_at__lt=at_us)


def _created_from(request: HttpRequest, at_us: int) -> Q:
    return within_keys(request, Q(pk__gte=id_floor(at_us))) & Q(created_at__gte=at_us)


class PayloadFilter(NameFilter):
    """No index covers payloads, so this filter always applies to a time range."""

    title = _("Payload contains")
    parameter_name = "payload_text"

    def __init__(self, request: HttpRequest, *args: Any) -> None:
        self.is_allowed = operator_of_request(request).may(Right.READ_PAYLOAD)
        super().__init__(request, *args)
        if self.value() and not self.is_allowed:
            raise PermissionDenied  # The results would reveal the payloads.

    def has_output(self) -> bool:
        return self.is_allowed

    def condition(self, request: HttpRequest, name: str) -> Q:
        return payload_contains(name) & payload_search_range(request)


def payload_search_range(request: HttpRequest) -> Q:
    """Limits a payload search to one day and says so on the page, unless a filter sets the earliest creation time."""
    if any(request.GET.get(start.parameter_name, "").strip() for start in (CreatedFilter, CreatedFromFilter)):
        return Q()
    end_us = parse_time(request.GET.get(CreatedBeforeFilter.parameter_name, ""))
    if end_us is None:
        start_us = seconds_ago(PAYLOAD_RANGE_SECONDS)
        note = gettext("The payload search covers only tasks created in the last 24 hours.")
    else:
        start_us = max(0, end_us - PAYLOAD_RANGE_SECONDS * US_PER_SECOND)
        note = gettext("The payload search covers only the 24 hours before the end time.")
    scan_of(request).notes.append(f"{note} {gettext('To search older tasks, set “Created from” under Filters.')}")
    return _created_from(request, start_us)


class TagFilter(NameFilter):
    title = _("Tag")
    parameter_name = "tag"

    def condition(self, request: HttpRequest, name: str) -> Q:
        scan = scan_of(request)
        if (task_ids := search.few_values(tag_entries(namespace_ids(request), name), "task_id")) is not None:
            # A lookup by ID beats both a scan and an index range that another filter has chosen.
            scan.is_indexed, scan.narrowed = True, None
            return Q(pk__in=task_ids)
        scan.candidates = tagged = TaggedTasks(request, name)
        return tagged.condition


class TaggedTasks:
    """Supplies the IDs of a tag's tasks to the list, page by page. It implements `paging.Candidates`."""

    def __init__(self, request: HttpRequest, tag: str) -> None:
        self._request, self._tag = request, tag
        # A search can also find tasks that lack the tag. It puts their IDs here, so that `after` includes them.
        self.other_ids: Sequence[str] = ()
        # This looks up each task's own row, because with IN, the planner might read all rows of the tag.
        own_row = TaskTag.objects.filter(task_id=OuterRef("pk"), tag=tag).values("task_id")
        self.condition = Q(IsNull(Subquery(own_row), False))

    def after(
        self, cursor: str | None, ascending: bool, count: int, states: Collection[TaskState] = frozenset(TaskState)
    ) -> list[str]:
        """Returns the next `count` IDs after `cursor`, narrowed by the filters on state, handler and time."""
        beyond, direction = (">", "ASC") if ascending else ("<", "DESC")
        id_range = _comparisons(scan_of(self._request).key_range)
        task_ids = set(self.other_ids)
        if cursor is not None:
            id_range.append((f"g.task_id {beyond} %s", [cursor]))
            task_ids = {task_id for task_id in task_ids if (task_id > cursor if ascending else task_id < cursor)}
        handler = self._request.GET.get(HandlerFilter.parameter_name, "").strip()
        handler_refs = handlers_named(self._request, handler) if handler else []
        wanted_states = _filtered_states(self._request).intersection(states)
        wants_every_state = wanted_states == set(TaskState)
        is_unknown_handler = bool(handler) and not handler_refs
        if wanted_states and not is_unknown_handler:
            for namespace_id in namespaces_with_tag(self._request, self._tag):
                # Each seek selects one range of the index of tags.
                seeks = tags.seeks(namespace_id, self._tag, () if wants_every_state else wanted_states, handler_refs)
                task_ids.update(tags.task_ids(seeks, id_range, direction, count))
        return sorted(task_ids, reverse=not ascending)[:count]

    def in_states(self, states: Collection[TaskState]) -> Q:
        """Names the IDs in these states, to speed up a bulk action. If there are too many, it restricts nothing."""
        task_ids = self.after(cursor=None, ascending=True, count=search.INLINE_MAX + 1, states=states)
        return Q(pk__in=task_ids) if len(task_ids) <= search.INLINE_MAX else Q()


def namespaces_with_tag(request: HttpRequest, tag: str) -> list[str]:
    listed_ids = listed_namespace_ids(request)
    namespaces = Namespace._base_manager.filter(pk__in=namespace_ids(request) if listed_ids is None else listed_ids)
    rows = TaskTag.objects.filter(namespace_id=OuterRef("pk"), tag=tag).order_by("task_id")
    return list(namespaces.filter(IsNull(Subquery(rows.values("task_id")[:1]), False)).values_list("pk", flat=True))


def _filtered_states(request: HttpRequest) -> set[TaskState]:
    allowed = set(TaskState)
    for parameter, implied in _IMPLIED_STATES.items():
        if values := list(filter(None, request.GET.getlist(parameter))):
            allowed &= {state for value in values for state in implied.get(value, TaskState)}
    return allowed


def _comparisons(key_range: Q) -> list[Query]:
    operators = {"pk__gte": ">=", "pk__lt": "<"}
    bounds = [child for child in key_range.children if isinstance(child, tuple) and child[0] in operators]
    return [(f"g.task_id {operators[lookup]} %s", [value]) for lookup, value in bounds]


def tag_entries(namespaces: Sequence[str], tag: str) -> QuerySet[TaskTag]:
    return TaskTag.objects.filter(namespace_id__in=namespaces, tag=tag)


def tag_links(task: Task) -> str:
    if not (names := decode_tags(task.tags)):
        return ""
    link = '<a class="orbit-tag" href="{0}" title="{1}">{1}</a>'
    links = format_html_join(" ", link, ((task_list_address(tag=tag), tag) for tag in names))
    return format_html('<span class="orbit-tags">{}</span>', links)
