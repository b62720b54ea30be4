"""Replaces the definition of a plan in one step, as the admin site's form does."""

from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.domain.audit import Actor
from tasks_app.domain.plans import firing, plans
from tasks_app.domain.plans.definitions import PlanDefinition, check_definition
from tasks_app.domain.tenants.credentials import Principal, authorize
from tasks_app.errors import FailedPrecondition, RevisionConflict
from tasks_app.models import Plan
from tasks_app.states import Action


def edit(principal: Principal, plan_id: str, definition: PlanDefinition, *, revision: int, actor: Actor) -> Plan:
    """Stores the definition as a version and activates it, in one transaction. Does nothing if it is active already.

    Raises what `plans.add_version` raises, RevisionConflict, and FailedPrecondition for a plan that is declared in
    code: its workers would undo the change within seconds.
    """

    def run(tx: Tx) -> Plan:
        caller = authorize(tx, principal, Action.PLANS_MANAGE)
        check_definition(definition, caller.policy)
        plans.lock_namespace(caller.namespace_id)
        plan, before = plans.find(caller, plan_id, lock=True)
        plans.require_queue(caller, definition)
        if plan.source is not None:
            raise FailedPrecondition("the plan is declared in code; change it there and deploy")
        if plan.revision != revision:
            raise RevisionConflict("the plan has changed since it was read")
        if before is None or before.raw != definition.raw:
            changes = plans.switch_definition(tx, plan, before, definition)
            data = {"version": changes["active_version"], "previous_version": plan.active_version}
            plans.write(tx, actor, "plan.edit", plan, changes, data=data)
        return plan

    plans.find(principal, plan_id)  # Nothing may fire for a caller who cannot access the plan.
    firing.fire_plan(plan_id)  # Times that are already due belong to the current version.
    return run_transaction(run)
