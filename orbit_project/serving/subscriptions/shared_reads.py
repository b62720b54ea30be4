"""Reads the event feed once for a group of subscribers, so that many subscribers do not mean many queries.

One page covers what any member may need, and each member picks its own messages from it.
"""

from collections.abc import Hashable, Sequence
from dataclasses import replace

from lifecycle_app.domain import status_feed
from orbit_project.serving.subscriptions.subscription import Page, Subscription
from tasks_app.domain.queries import event_feed
from tasks_app.domain.tenants.credentials import authenticate_again
from tasks_app.errors import InvalidArgument, PermissionDenied, Unauthenticated
from tasks_app.limits import PAGE_LIMIT_MAX

Outcomes = dict[Subscription, list[str] | Exception]


def read(group: Sequence[Subscription]) -> Outcomes:
    """Returns each subscriber's next messages, or the error that ends it. It checks the credentials again."""
    principals = authenticate_again({subscription.principal.credential_id for subscription in group})
    outcomes: Outcomes = {}
    for subscription in group:
        try:
            subscription.authorize(principals.get(subscription.principal.credential_id))
        except (Unauthenticated, PermissionDenied) as refusal:
            outcomes[subscription] = refusal
    allowed = [subscription for subscription in group if subscription not in outcomes]
    if allowed:
        page = _page_for(allowed)
        for subscription in allowed:
            outcomes[subscription] = _next_messages(subscription, page)
    return outcomes


def _next_messages(subscription: Subscription, page: Page) -> list[str] | InvalidArgument:
    try:
        if subscription.is_behind:
            subscription.require_no_gap()
    except InvalidArgument as gap:
        return gap
    return subscription.advance(page)


def group_key(subscription: Subscription) -> Hashable:
    """Subscribers at the end of the feed can share a page. One that is behind shares only at exactly its place."""
    namespace_id = subscription.principal.namespace_id
    kinds = subscription.with_events, subscription.with_operations
    if subscription.is_behind:
        return namespace_id, kinds, subscription.place
    # A page is read with the earliest `since` in its group. So subscribers who skip the old entries get their own
    # group, or they would wait while those entries are read for a subscriber who wants them.
    skips_history = bool(subscription.place.since)
    return namespace_id, kinds, skips_history


def _page_for(group: Sequence[Subscription]) -> Page:
    first = group[0]  # All members have the same namespace, and want the same kinds of entries.
    after = min(subscription.place.position for subscription in group)
    since = min(subscription.place.since for subscription in group)
    scopes = [subscription.principal.queue_scope for subscription in group]
    sees_all_queues = None in scopes
    scope = None if sees_all_queues else frozenset[str]().union(*filter(None, scopes))
    reader = replace(first.principal, queue_scope=scope)
    if first.with_operations:
        entries, end = status_feed.read_feed(
            reader, after=after, limit=PAGE_LIMIT_MAX, since=since, with_events=first.with_events
        )
        return Page(reader, entries, end)
    if first.with_events:
        return Page(reader, *event_feed.read_feed(reader, after=after, limit=PAGE_LIMIT_MAX, since=since))
    return Page(reader, entries=(), end=after)
