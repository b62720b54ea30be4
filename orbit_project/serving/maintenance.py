"""Lists the periodic work of a node: sweeps, plans, retention, observation.

Each has a thread of its own, so that a long retention never delays a sweep. What is done to a row is decided by the
row's own stored policy.
"""

from tasks_app.domain.plans import firing
from tasks_app.domain.reports import throughput
from tasks_app.domain.tasks import sweeps
from tasks_app.domain.tasks.children import Parents
from tasks_app.domain.upkeep import observation
from tasks_app.domain.upkeep.retention import Retention
from tasks_app.domain.webhooks.deliveries import Deliveries
from tasks_app.runtime.overload import UNLOADED, Load
from tasks_app.runtime.periodic import Loop
from workers_app import sessions


def loops(load: Load = UNLOADED) -> list[Loop]:
    parents = Parents()
    return [
        Loop("children", 1.0, parents.step, wake=parents.news, load=load),
        Loop("sweep", 0.5, lambda: sweeps.sweep_due(load).more, load=load),
        Loop("resource keys", 1.0, lambda: sweeps.recheck_resource_keys() >= sweeps.RECHECK_BATCH, load=load),
        Loop("plans", 0.5, lambda: firing.fire_due(load) > 0, load=load),
        Loop("webhooks", 1.0, Deliveries().step, load=load),
        Loop("observation", 5.0, _observe, load=load),
        Loop("sessions", 60.0, lambda: sessions.prune() >= sessions.PRUNE_BATCH, load=load),
        Loop("retention", 60.0, Retention().step, load=load),
    ]


def counting(load: Load = UNLOADED) -> Loop:
    """Stores what this process counts; for every process that accepts or runs tasks."""
    return Loop("throughput", throughput.STORE_SECONDS, throughput.store, load=load)


def _observe() -> None:
    observation.observe_if_due()  # its True does not mean that there is more to do
