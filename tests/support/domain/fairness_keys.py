"""Reads the fairness keys of claimed tasks and refills their start rates."""

from tests.tasks_app import factories as f

HOUR_MS = 3_600_000


def pass_time(seconds):
    """Moves the times that start rates depend on into the past."""
    back = round(seconds * f.SECOND)
    f.execute("UPDATE orbit_fairness_key SET tokens_at = tokens_at - %s, expires_at = expires_at - %s", [back, back])
    f.execute("UPDATE orbit_key_backlog SET opens_at = opens_at - %s WHERE opens_at > 0", [back])


def keys_of(offers):
    return [offer.task.fairness_key for offer in offers]


def claim_keys(tenant, **more):
    return keys_of(f.claim(tenant, **more).offers)
