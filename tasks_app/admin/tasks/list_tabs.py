"""Builds the tabs of the task list, each of which is a link that sets one filter, and counts their tasks."""

from collections.abc import Sequence, Set
from typing import Any, Final, NamedTuple

from django.db.models import Q
from django.http import HttpRequest
from django.utils.translation import gettext_lazy as _

from tasks_app.admin.access.tenant_scope import filter_by_tenant
from tasks_app.admin.lists.paging import KeysetChangeList
from tasks_app.admin.tasks.task_tags import TagFilter, namespaces_with_tag
from tasks_app.admin.tasks.unknown_outcomes import IncidentFilter
from tasks_app.databases.index_hints import using_index
from tasks_app.domain.reports import queue_waits, tag_counts
from tasks_app.models import Queue, Task
from tasks_app.states import LEASED, TaskState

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


class Tab(NamedTuple):
    label: Any
    address: str
    is_current: bool
    total: str | None


def tabs(request: HttpRequest, change_list: KeysetChangeList) -> list[Tab]:
    current = {name: request.GET[name] for name in _TAB_PARAMETERS if request.GET.get(name)}
    # The filter for one incident selects only UNKNOWN tasks, so it is removed too.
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
        totals.append(queue_waits.count_text(_count(params, queues)) if is_counted else None)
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
    lookups = {lookup: request.GET.getlist(name) for name, lookup in _OWNER_FILTERS.items() if name in request.GET}
    queues = filter_by_tenant(request, Queue.objects.filter(**lookups), "application_id")
    return dict(queues.values_list("queue_id", "namespace_id"))


def _count(params: dict[str, str], queues: dict[str, str]) -> int:
    index, column, condition = "task_in_state", "state", Q(queue_id__in=list(queues))
    match params:
        case {"question": "retrying"}:
            return queue_waits.count_retrying(list(queues))
        case {"question": "held"}:
            condition &= Q(state__in=sorted(LEASED))
        case {"attention": "DEAD"}:
            index, column = "task_needing_attention", "attention"
            condition = Q(namespace_id__in=set(queues.values()), attention="DEAD")
        case {"state__exact": state} | {"attention": state}:
            condition &= Q(state=state)
    tasks = using_index(Task.objects.filter(condition), index).order_by()
    return tasks.values(column)[: queue_waits.COUNTED_MAX + 1].count()  # The index has this column, so no row is read.
