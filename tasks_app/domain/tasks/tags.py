"""Narrows a query of tasks to those with a tag."""

from typing import Final

from django.db.models import Q

from tasks_app.databases.dialect import Query
from tasks_app.models import TaskTag

TAG_INDEX: Final = "task_with_tag"


def with_tag(namespace_id: str, tag: str | None) -> Q:
    """Returns the condition for a queryset of tasks. None matches every task."""
    if tag is None:
        return Q()
    return Q(task_id__in=TaskTag.objects.filter(namespace_id=namespace_id, tag=tag).values("task_id"))


def has_tag(tag: str) -> Query:
    """Returns the condition for a task `t` that another index has found."""
    return "(SELECT 1 FROM orbit_task_tag g WHERE g.task_id = t.task_id AND g.tag = %s) = 1", [tag]
