"""Replaces the definition of a plan in one step, for the admin site's form or by the plan's name.

A plan that is declared in code cannot be edited, because its workers would undo the edit.

Changes from an outbox can arrive out of order. So the *position* of a schedule's latest change is stored, and an
earlier change is ignored. Its `schedule_id` is a hash of the namespace, the outbox and the name, not the plan's ID.
"""

import hashlib
import json
from collections.abc import Callable, Collection

from tasks_app.contract.outbox.rows import Position
from tasks_app.databases.dialect import insert_statement
from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.domain.audit import Actor
from tasks_app.domain.plans import firing, plans, task_history
from tasks_app.domain.plans.definitions import PlanDefinition, check_definition
from tasks_app.domain.tenants.applications import require_name
from tasks_app.domain.tenants.credentials import Principal, authorize
from tasks_app.errors import FailedPrecondition, RevisionConflict
from tasks_app.models import Plan
from tasks_app.states import Action

_DECLARED = "the plan is declared in code; change it there and deploy"

_COLUMNS = ("schedule_id", "outbox_id", "outbox_position", "written_at", "updated_at")


def edit(principal: Principal, plan_id: str, definition: PlanDefinition, *, revision: int, actor: Actor) -> Plan:
    """Does nothing if the definition is active already."""

    def run(tx: Tx) -> Plan:
        caller = authorize(tx, principal, Action.PLANS_MANAGE)
        check_definition(definition, caller.policy)
        plans.lock_namespace(caller.namespace_id)
        plan, before = plans.find(caller, plan_id, lock=True)
        plans.require_queue(caller, definition)
        if plan.source is not None:
            raise FailedPrecondition(_DECLARED)
        if plan.revision != revision:
            raise RevisionConflict("the plan has changed since it was read")
        replace_definition(tx, actor, plan, before, definition)
        return plan

    _fire_due(principal, plan_id)
    return run_transaction(run)


def set_by_name(
    principal: Principal,
    name: str,
    definition: PlanDefinition,
    *,
    actor: Actor,
    own_options: Collection[str] | None = None,
    first: Callable[[Tx], None] = lambda tx: None,
) -> Plan:
    """Creates the plan, or replaces its definition and keeps its pause. Idempotent.

    `first` runs in the transaction before any lock, and prevents the change if it raises.
    """
    own_text = None if own_options is None else json.dumps(sorted(own_options))

    def run(tx: Tx) -> Plan:
        caller = authorize(tx, principal, Action.PLANS_MANAGE)
        first(tx)
        check_definition(definition, caller.policy)
        max_plans = plans.lock_max_plans(caller.namespace_id)
        plans.require_queue(caller, definition)
        if (plan_id := id_of(caller, name)) is None:
            return plans.insert(tx, caller, actor, name, definition, max_plans=max_plans, own_options=own_text)
        plan, before = plans.find(caller, plan_id, lock=True)
        if plan.source is not None and not plan.removed:
            raise FailedPrecondition(_DECLARED)
        if plan.removed and not plan.paused:  # The plan will run again, so it counts against the limit.
            plans.require_below_plan_limit(caller.namespace_id, max_plans)
        replace_definition(tx, actor, plan, before, definition, own_text)
        return plan

    if (existing := id_of(principal, name)) is not None:
        _fire_due(principal, existing)
    return run_transaction(run)


def id_of(principal: Principal, name: str) -> str | None:
    require_name("name", name)
    return Plan.objects.filter(namespace_id=principal.namespace_id, name=name).values_list("plan_id", flat=True).first()


def ids_of(principal: Principal, name: str, *, renamed: bool) -> list[str]:
    plan_id = id_of(principal, name)
    plan_ids = [plan_id] if plan_id else []
    if renamed:  # also the run-time plans that formerly had this name
        own = Plan.objects.filter(namespace_id=principal.namespace_id, source=None)
        later_names = task_history.later_names(principal.namespace_id, name)
        plan_ids += own.filter(name__in=later_names).values_list("pk", flat=True)
    return plan_ids


def _fire_due(principal: Principal, plan_id: str) -> None:
    """Fires the times that are already due, so that they use the current definition and not its replacement."""
    plans.find(principal, plan_id)  # Nothing may fire for a caller who cannot access the plan.
    firing.fire_plan(plan_id)


def replace_definition(
    tx: Tx,
    actor: Actor,
    plan: Plan,
    before: PlanDefinition | None,
    definition: PlanDefinition,
    own_options: str | None = None,
) -> None:
    """Activates the definition on a locked plan, unless it is active already.

    A plan that its source has removed starts again, and no longer belongs to that source.
    """
    has_other_own_options = own_options is not None and own_options != plan.own_options
    if plan.removed or before is None or before.raw != definition.raw or has_other_own_options:
        changes = plans.switch_definition(tx, plan, before, definition, own_options=own_options)
        changes |= {"source": None, "removed": False}
        data = {"version": changes["active_version"], "previous_version": plan.active_version}
        plans.write(tx, actor, "plan.edit", plan, changes, data=data)


class Overtaken(Exception):
    """A later change of the schedule has been applied."""


def advance_position(
    namespace_id: str, plan_names: Collection[str], position: Position, former_outbox: str | None, tx: Tx
) -> None:
    """Locks the schedule's position, and moves it to this change. Raises Overtaken.

    Each of the plan's current and former names has a position, so that the order survives the renaming of its task.
    """
    for name in sorted(plan_names):
        _advance(_schedule_id(namespace_id, position.outbox, name), position, tx)
        if former_outbox not in (None, position.outbox):
            stored = _stored_position(_schedule_id(namespace_id, former_outbox, name), tx)
            if position.precedes(stored, former_outbox=former_outbox):
                raise Overtaken


def _schedule_id(namespace_id: str, outbox: str | None, plan_name: str) -> str:
    return hashlib.sha256(f"{namespace_id}{outbox}{plan_name}".encode()).hexdigest()[:32]


def _advance(schedule_id: str, position: Position, tx: Tx) -> None:
    insert, params = insert_statement("orbit_schedule_position", _COLUMNS, [(schedule_id, *position, tx.now_us)])
    lock = tx.dialect.on_conflict("orbit_schedule_position", ["schedule_id"], {"updated_at": "{new}"})
    tx.execute(f"{insert} {lock}", params)
    if position.precedes(_stored_position(schedule_id, tx)):
        raise Overtaken
    update = "UPDATE orbit_schedule_position SET outbox_position = %s, written_at = %s WHERE schedule_id = %s"
    tx.execute(update, [position.number, position.written_at, schedule_id])


def _stored_position(schedule_id: str, tx: Tx) -> Position | None:
    select = "SELECT outbox_id, outbox_position, written_at FROM orbit_schedule_position WHERE schedule_id = %s"
    rows = tx.rows(select, [schedule_id])
    return Position(*rows[0]) if rows else None
