"""Lets a plan that was renamed in code keep its pause and its fire times.

A rename creates a new plan, which inherits from the former one. The former plan's row stays, because the code of a
rollback knows only the former name.
"""

from collections.abc import Iterable, Mapping, Sequence

from tasks_app.databases.transactions import Tx
from tasks_app.domain.audit import Actor
from tasks_app.domain.plans import plans
from tasks_app.domain.plans.definitions import PlanDefinition
from tasks_app.models import Plan

Aliases = Mapping[str, Sequence[str]]  # the name of a plan -> its former names


def predecessor(former: Iterable[Plan]) -> Plan | None:
    return min(former, key=lambda plan: (plan.removed, not plan.paused, plan.name), default=None)


def inherit_fire_times(plan: Plan, definition: PlanDefinition, former: Plan) -> None:
    """Copies the predecessor's fire times if the schedule is the same, so that a rename does not restart an interval.

    `former` was read before this sync removed it. If it was removed even then, it has no fire times to pass on.
    """
    before = plans.active_definition(former)
    if not former.removed and before is not None and before.has_schedule_of(definition):
        Plan.objects.filter(pk=plan.pk).update(activated_at=former.activated_at, next_fire_at=former.next_fire_at)


def copy_pause(tx: Tx, actor: Actor, origin: Plan, removed: Plan) -> None:
    if removed.paused != origin.paused:
        action = "plan.pause" if origin.paused else "plan.resume"
        plans.write(tx, actor, action, removed, {"paused": origin.paused, "note": origin.note}, reason=origin.note)


def prepare_rollback(tx: Tx, actor: Actor, namespace_id: str, source: str, aliases: Aliases) -> None:
    """Copies each plan's pause to the removed plans with its former names, so that a rollback keeps it."""
    of_source = Plan.objects.filter(namespace_id=namespace_id, source=source)
    former_names = {alias for names in aliases.values() for alias in names}
    for removed in of_source.filter(removed=True, name__in=former_names):
        successors = [name for name, former in aliases.items() if removed.name in former]
        successor = of_source.filter(name__in=successors).order_by("-paused", "name").first()
        if successor is not None and successor.paused != removed.paused:
            copy_pause(tx, actor, successor, of_source.select_for_update().get(pk=removed.pk))
