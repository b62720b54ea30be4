"""Shows the tags of tasks as links, and filters the task list by one.

A scan would be slow for a tag, so the filter reads the table of tags (`g` in SQL) instead. If a tag has too many tasks
to list, `TaggedTasks` supplies their IDs page by page, narrowed by the other filters.
"""

from collections.abc import Collection, Sequence
from typing import Final
from urllib.parse import urlencode

from django.db.models import OuterRef, Q, QuerySet, Subquery
from django.db.models.lookups import IsNull
from django.http import HttpRequest
from django.urls import reverse
from django.utils.html import format_html, format_html_join
from django.utils.translation import gettext_lazy as _

from tasks_app.admin.access import namespace_ids
from tasks_app.admin.lists import search
from tasks_app.admin.lists.filters import NameFilter, handlers_named
from tasks_app.admin.lists.paging import scan_of
from tasks_app.admin.tasks import task_filters
from tasks_app.contract.limits import decode_tags
from tasks_app.databases.dialect import Query
from tasks_app.domain.core.records import tags
from tasks_app.models import Namespace, Task, TaskTag
from tasks_app.states import LEASED, UNFINISHED, TaskState

# The states that another filter implies, by its parameter and value. The tag's tasks in other states need not be read.
_IMPLIED_STATES: Final[dict[str, dict[str, Collection[TaskState]]]] = {
    task_filters.StateFilter.parameter_name: {state.value: [state] for state in TaskState},
    task_filters.AttentionFilter.parameter_name: {"DEAD": [TaskState.FAILED], "UNKNOWN": [TaskState.UNKNOWN]},
    task_filters.SituationFilter.parameter_name: {
        **dict.fromkeys(("held", "slow", "stopping"), LEASED),
        "late": [TaskState.READY],
        "retrying": [TaskState.SCHEDULED],
        "overdue": UNFINISHED,
    },
}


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
    def __init__(self, request: HttpRequest, tag: str) -> None:
        self._request, self._tag = request, tag
        # A search adds the tasks here that it has found in another way, which need not have the tag.
        self.other_ids: Sequence[str] = ()
        # This looks up each task's own row, because with IN, the planner might read all rows of the tag.
        own_row = TaskTag.objects.filter(task_id=OuterRef("pk"), tag=tag).values("task_id")
        self.condition = Q(IsNull(Subquery(own_row), False))

    def after(
        self, cursor: str | None, ascending: bool, count: int, states: Collection[TaskState] = frozenset(TaskState)
    ) -> list[str]:
        beyond, direction = (">", "ASC") if ascending else ("<", "DESC")
        id_range = _comparisons(scan_of(self._request).key_range)
        task_ids = set(self.other_ids)
        if cursor is not None:
            id_range.append((f"g.task_id {beyond} %s", [cursor]))
            task_ids = {task_id for task_id in task_ids if (task_id > cursor if ascending else task_id < cursor)}
        handler = self._request.GET.get(task_filters.HandlerFilter.parameter_name, "").strip()
        handler_refs = handlers_named(self._request, handler) if handler else []
        wanted_states = _filtered_states(self._request).intersection(states)
        wants_every_state = wanted_states == set(TaskState)
        is_unknown_handler = bool(handler) and not handler_refs
        if wanted_states and not is_unknown_handler:
            for namespace_id in namespaces_with_tag(self._request, self._tag):
                seeks = tags.seeks(namespace_id, self._tag, () if wants_every_state else wanted_states, handler_refs)
                task_ids.update(tags.task_ids(seeks, id_range, direction, count))
        return sorted(task_ids, reverse=not ascending)[:count]

    def in_states(self, states: Collection[TaskState]) -> Q:
        task_ids = self.after(cursor=None, ascending=True, count=search.INLINE_MAX + 1, states=states)
        return Q(pk__in=task_ids) if len(task_ids) <= search.INLINE_MAX else Q()


def namespaces_with_tag(request: HttpRequest, tag: str) -> list[str]:
    listed_ids = task_filters.listed_namespace_ids(request)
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


def links(task: Task) -> str:
    if not (names := decode_tags(task.tags)):
        return ""
    address = reverse("admin:tasks_app_task_changelist")
    link = '<a class="orbit-tag" href="{0}?{1}" title="{2}">{2}</a>'
    tag_links = format_html_join(
        " ", link, ((address, urlencode({TagFilter.parameter_name: tag}), tag) for tag in names)
    )
    return format_html('<span class="orbit-tags">{}</span>', tag_links)
