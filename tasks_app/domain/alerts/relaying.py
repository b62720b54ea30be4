"""Hands alerts about incidents to a tenant's workers, which send them with their own mail settings."""

from functools import partial

from tasks_app.domain.alerts import channels, problems
from tasks_app.domain.alerts.channels import Channel
from tasks_app.domain.alerts.problems import Kind, Summary
from tasks_app.domain.tenants.credentials import Principal


def claim(principal: Principal) -> tuple[str, Summary] | None:
    """Returns the claim's id and the alert, if one is due."""
    find = partial(problems.incidents_needing_person, principal.namespace_id, principal.queue_scope)
    found = channels.claim(_channel_of(principal), find)
    if found is None:
        return None
    return found.claim_id, problems.summarize(principal.namespace_id, Kind.INCIDENTS, found.problems)


def confirm(principal: Principal, claim_id: str) -> None:
    channels.confirm(_channel_of(principal), claim_id)


def _channel_of(principal: Principal) -> Channel:
    """Each queue scope has its own channel, so that a worker cannot silence the queues that it does not see."""
    scope = "*" if principal.queue_scope is None else " ".join(sorted(principal.queue_scope))
    return Channel(principal.namespace_id, Kind.INCIDENTS, f"workers {scope}")
