"""Gives the page that runs tasks now two URLs: one leaves delayed tasks out, and the other includes them."""

from typing import Any, Final

from django.db.models import Count, Max, Min, QuerySet
from django.http import HttpRequest
from django.urls import reverse

from tasks_app.admin.display.columns import relative_time
from tasks_app.domain.controls.run_now import IS_DELAYED
from tasks_app.models import Task

WITHOUT_DELAYED: Final = "run-now"
WITH_DELAYED: Final = "run-now-with-delayed"


def includes_delayed(request: HttpRequest) -> bool:
    return request.resolver_match is not None and request.resolver_match.kwargs["action"].lower() == WITH_DELAYED


def delayed_summary(request: HttpRequest, scheduled: QuerySet[Task], *, groups_max: int) -> dict[str, Any]:
    by_handler = scheduled.filter(IS_DELAYED).values_list("handler__handler")
    counted = by_handler.annotate(tasks=Count("*"), first=Min("available_at"), last=Max("available_at"))
    groups = [
        {"handler": handler, "tasks": tasks, "first": relative_time(first), "last": relative_time(last)}
        for handler, tasks, first, last in counted.order_by("-last")
    ]
    are_included = includes_delayed(request)
    other_page = reverse("admin:tasks_app_bulk", args=[WITHOUT_DELAYED if are_included else WITH_DELAYED])
    return {
        "are_included": are_included,
        "count": sum(group["tasks"] for group in groups),
        "groups": groups[:groups_max],
        "in_other_groups": sum(group["tasks"] for group in groups[groups_max:]),
        "other_choice": f"{other_page}?{request.META.get('QUERY_STRING', '')}",
    }
