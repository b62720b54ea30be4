"""Hands alerts to a tenant's workers, which send them with their own mail settings.

The server cannot describe *refusals*, the outbox entries that it has refused, because those are in the project's
database. For them, the worker writes the text, and the server only decides whether an alert is due.
"""

from functools import partial
from typing import Final

from tasks_app.domain.alerts import channels, problems
from tasks_app.domain.alerts.channels import Channel
from tasks_app.domain.alerts.problems import Kind, Problem, Summary
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import InvalidArgument

KINDS: Final = (Kind.INCIDENTS, Kind.DEAD_LETTERS, Kind.REFUSALS)


def claim(principal: Principal, kind: str, latest_at: int | None) -> tuple[str, Summary] | None:
    """`latest_at` is the time of the worker's latest refusal."""
    if kind not in KINDS:
        raise InvalidArgument.field("kind", f"must be one of {', '.join(KINDS)}")
    has_time, needs_time = latest_at is not None, kind == Kind.REFUSALS
    if has_time != needs_time:
        raise InvalidArgument.field("latest_at", "must be given if kind is REFUSALS, and only then")
    if latest_at is not None:
        return _claim_refusals(principal, latest_at)
    search = problems.incidents_needing_person if kind == Kind.INCIDENTS else problems.dead_letters
    channel = _channel_of(principal, Kind(kind))
    found = channels.claim(channel, partial(search, principal.namespace_id, principal.queue_scope))
    if found is None:
        return None
    return found.claim_id, problems.summarize(principal.namespace_id, channel.kind, found.problems)


def confirm(principal: Principal, claim_id: str) -> None:
    """Confirms a claim on each channel, because its kind is not given."""
    for kind in KINDS:
        channels.confirm(_channel_of(principal, kind), claim_id)


def _claim_refusals(principal: Principal, latest_at: int) -> tuple[str, Summary] | None:
    problem = Problem(principal.namespace_id, count=1, facts={}, path="", times=[latest_at])
    found = channels.claim(_channel_of(principal, Kind.REFUSALS), lambda: [problem])
    if found is None:
        return None
    subject = f"Calls from the outbox were refused in {problems.tenant_name(principal.namespace_id)}"
    return found.claim_id, Summary(subject, text="", link="")


def _channel_of(principal: Principal, kind: Kind) -> Channel:
    """Returns the queue scope's own channel, so that a worker cannot silence the queues that it does not see."""
    scope = "*" if principal.queue_scope is None else " ".join(sorted(principal.queue_scope))
    return Channel(principal.namespace_id, kind, f"workers {scope}")
