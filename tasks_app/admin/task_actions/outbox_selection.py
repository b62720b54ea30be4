"""Extends "Cancel all that match" to the tasks that are still in an outbox.

Orbit cannot search an outbox, so the list's filters are also stored as a standing cancel.
"""

from typing import Final

from django.http import HttpRequest

from tasks_app.admin.access import namespace_ids
from tasks_app.admin.lists.filters import CREATED_WITHIN_SECONDS, parse_time
from tasks_app.admin.lists.paging import KeysetChangeList
from tasks_app.domain.audit import Actor
from tasks_app.domain.cancels.standing_cancels import Criteria, StandingCancel
from tasks_app.instants import US_PER_SECOND

# The URL parameters of the filters that can be checked when a task arrives.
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


def covers_outboxes(listing: KeysetChangeList) -> bool:
    """Whether a standing cancel can check all of the list's filters."""
    return not listing.query and listing.filter_values.keys() <= _ARRIVAL_FILTERS


def standing_cancel_of(
    request: HttpRequest, listing: KeysetChangeList, *, before: int, actor: Actor, reason: str
) -> tuple[list[str], StandingCancel]:
    """Returns the namespaces and the standing cancel for the list's filters. Check `covers_outboxes` first."""
    values_by_filter = {name: list(filter(None, values)) for name, values in listing.filter_values.items()}
    chosen_namespaces = values_by_filter.pop("namespace__namespace_id__exact", None)
    queue_ids = values_by_filter.pop("queue__queue_id__exact", None)
    states, priorities, periods = (values_by_filter.pop(name, None) for name in ("state__exact", "urgency", "made"))
    text_filters = {name: request.GET.get(name, "").strip() or None for name in values_by_filter}
    start, end = (parse_time(text_filters.pop(name, None) or "") for name in ("created_from", "created_before"))
    if periods is not None:  # A task may be in any of the chosen periods, so the longest one sets the start.
        longest_seconds = max(CREATED_WITHIN_SECONDS[period] for period in periods)
        start = max(start or 0, before - longest_seconds * US_PER_SECOND)
    criteria = Criteria(
        queue_ids=queue_ids,
        states=states,
        handler_label=text_filters.pop("handler_name", None),
        priorities=None if priorities is None else list(map(int, priorities)),
        fairness_key=text_filters.pop("fairness_key", None),
        enqueued_from=start,
        tag=text_filters.pop("tag", None),
    )
    namespaces = namespace_ids(request)
    if chosen_namespaces is not None:
        namespaces = [namespace_id for namespace_id in namespaces if namespace_id in chosen_namespaces]
    return namespaces, StandingCancel(before if end is None else min(before, end), criteria, actor, reason)
