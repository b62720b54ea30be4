"""Extends "Cancel all that match" to the tasks that are still in an outbox."""

from typing import Final

from django.contrib.admin.views.main import IGNORED_PARAMS, SEARCH_VAR
from django.http import HttpRequest

from tasks_app.admin.access.tenant_scope import namespace_ids
from tasks_app.admin.lists.filters import CREATED_WITHIN_SECONDS, parse_time
from tasks_app.domain.audit import Actor
from tasks_app.domain.tasks.cancels.standing_cancels import Criteria, Order
from tasks_app.instants import US_PER_SECOND

_NOT_FILTERS: Final = set(IGNORED_PARAMS) - {SEARCH_VAR}
_ARRIVAL_FILTERS: Final = {
    "namespace__namespace_id__exact",
    "queue__queue_id__exact",
    "state__exact",
    "urgency",
    "made",
    "created_from",
    "created_before",
    "handler_name",
    "fairness_key",
    "tag",
}


def covers_outboxes(request: HttpRequest) -> bool:
    """False if one of the task list's filters, such as a search, applies only to accepted tasks."""
    return _filters(request).keys() <= _ARRIVAL_FILTERS


def arrival_order(request: HttpRequest, *, before: int, actor: Actor, reason: str) -> tuple[list[str], Order]:
    """Returns the namespaces and the standing cancel for the task list's filters, which must cover outboxes."""
    given = _filters(request)
    chosen_namespaces = given.pop("namespace__namespace_id__exact", None)
    queue_ids = given.pop("queue__queue_id__exact", None)
    states, priorities, periods = (given.pop(name, None) for name in ("state__exact", "urgency", "made"))
    filters = {name: request.GET.get(name, "").strip() or None for name in given}
    start, end = (parse_time(filters.pop(name, None) or "") for name in ("created_from", "created_before"))
    if periods is not None:
        start = max(start or 0, before - max(CREATED_WITHIN_SECONDS[period] for period in periods) * US_PER_SECOND)
    criteria = Criteria(
        queue_ids=queue_ids,
        states=states,
        handler_label=filters.pop("handler_name", None),
        priorities=None if priorities is None else list(map(int, priorities)),
        fairness_key=filters.pop("fairness_key", None),
        enqueued_from=start,
        tag=filters.pop("tag", None),
    )
    namespaces = [one for one in namespace_ids(request) if chosen_namespaces is None or one in chosen_namespaces]
    return namespaces, Order(before if end is None else min(before, end), criteria, actor, reason)


def _filters(request: HttpRequest) -> dict[str, list[str]]:
    return {
        name: list(filter(None, values))
        for name, values in request.GET.lists()
        if any(values) and name not in _NOT_FILTERS
    }
