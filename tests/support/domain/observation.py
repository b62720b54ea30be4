"""Fills queues and refreshes the observation of their backlog."""

from tasks_app.databases.transactions import run_transaction
from tasks_app.domain.upkeep import observation
from tasks_app.domain.upkeep.observation import Observation
from tests.tasks_app import factories
from tests.tasks_app.factories import Tenant


def look_again() -> Observation:
    """The time of the next look has come; what it saw."""
    run_transaction(lambda tx: tx.execute("UPDATE orbit_observation SET due_at = 0"))
    assert observation.observe_if_due()
    found = observation.latest()
    assert found is not None
    return found


def queue_with(tenant: Tenant, tasks: int, name: str | None = None) -> str:
    queue_id = tenant.queue(name)
    factories.submit_together(tenant, *[{"queue_id": queue_id}] * tasks)
    return queue_id
