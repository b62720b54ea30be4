"""Submits the scheduled runs that became due after a backup was made, as tasks that may already have run.

The restored database has no record of those runs, so a server would treat them as missed, and could repeat them.
"""

from collections import Counter

from tasks_app.domain.plans import firing
from tasks_app.domain.plans.definitions import PlanDefinition, stored_definition
from tasks_app.domain.plans.schedule import BadSchedule, due
from tasks_app.domain.recovery.period import Fate, LostPeriod, fate_if_due
from tasks_app.errors import InvalidArgument
from tasks_app.instants import from_datetime
from tasks_app.models import Plan, PlanVersion


def recover(period: LostPeriod, *, dry_run: bool) -> tuple[Counter[Fate], list[str]]:
    """Returns the fates of the due runs, of which an overlap rule may skip some, and a line for each broken plan."""
    fates: Counter[Fate] = Counter()
    failures = []
    overdue = Plan.objects.filter(next_fire_at__lte=period.ended_at)
    for plan in overdue.order_by("pk"):
        try:
            definition = stored_definition(PlanVersion.objects.get(plan=plan, version=plan.active_version).definition)
            fates.update(_due_runs(plan, definition, period))
        except (InvalidArgument, BadSchedule) as error:
            failures.append(f"schedule {plan}: {error}")
            continue
        if not dry_run:
            firing.fire_after_restore(plan, definition, until=period.ended_at, restored_at=period.token)
    return fates, failures


def _due_runs(plan: Plan, definition: PlanDefinition, period: LostPeriod) -> list[Fate]:
    next_at = None if plan.next_fire_at is None else from_datetime(plan.next_fire_at)
    anchor = from_datetime(plan.activated_at)
    runs = 0
    while next_at is not None and next_at <= period.ended_at:
        found = due(definition.timing(), anchor=anchor, next_fire_at=next_at, now_us=period.ended_at)
        runs += len(found.fire)
        next_at = found.next_fire_at
    return [fate_if_due(definition.task.retry.mode)] * runs
