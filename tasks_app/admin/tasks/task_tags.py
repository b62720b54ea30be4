"""Shows the tags of tasks as links, and filters the task list by one."""

from collections.abc import Sequence
from urllib.parse import urlencode

from django.db.models import Max, Min, Q, QuerySet
from django.http import HttpRequest
from django.urls import reverse
from django.utils.html import format_html, format_html_join
from django.utils.translation import gettext_lazy as _

from tasks_app.admin.filters import NameFilter, within_keys
from tasks_app.admin.paging import scan_of
from tasks_app.admin.search import few_values
from tasks_app.admin.tenant_scope import namespace_ids
from tasks_app.models import Task, TaskTag
from tasks_app.shared.tags import decode_tags


class TagFilter(NameFilter):
    title = _("Tag")
    parameter_name = "tag"

    def condition(self, request: HttpRequest, name: str) -> Q:
        entries = tag_entries(namespace_ids(request), name)
        if (task_ids := few_values(entries, "task_id")) is not None:
            scan = scan_of(request)
            scan.is_indexed, scan.narrowed = True, None
            return Q(pk__in=task_ids)
        span = entries.aggregate(first=Min("task_id"), last=Max("task_id"))
        return Q(pk__in=entries.values("task_id")) & within_keys(request, Q(pk__range=(span["first"], span["last"])))


def tag_entries(namespaces: Sequence[str], tag: str) -> QuerySet[TaskTag]:
    return TaskTag.objects.filter(namespace_id__in=namespaces, tag=tag)


def links(task: Task) -> str:
    """Links each tag to the list of its tasks. Returns "" if there are none."""
    if not (tags := decode_tags(task.tags)):
        return ""
    address = reverse("admin:tasks_app_task_changelist")
    link = '<a class="orbit-tag" href="{0}?{1}" title="{2}">{2}</a>'
    each = format_html_join(" ", link, ((address, urlencode({TagFilter.parameter_name: tag}), tag) for tag in tags))
    return format_html('<span class="orbit-tags">{}</span>', each)
