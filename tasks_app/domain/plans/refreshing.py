"""Gives the plans that were set at run time the options that their tasks have in the current code.

An option can be a function of the plan's arguments, so only a worker can compute it. A sync therefore hands the
source's newest worker some plans (`to_refresh`), and its next sync brings their options (`refresh`). The caller holds
the lock on the namespace's row.

If a plan's caller has not named its own options, they are those in which it differs from the code at its first refresh.
"""

import json
import logging
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from django.db.models import QuerySet

from tasks_app.databases.transactions import Tx
from tasks_app.domain.audit import Actor
from tasks_app.domain.plans import plans
from tasks_app.domain.plans.definitions import PlanDefinition, check_definition, task_members, with_task_members
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import FailedPrecondition, InvalidArgument
from tasks_app.models import Plan
from tasks_app.states import Action
from tasks_app.wire.strict_json import parse_document

logger = logging.getLogger(__name__)
_SEQUENCE_OPTIONS: Final = ("sequence_key", "sequence_on_failure")
OPTIONS: Final = (
    *("priority", "retry", "attempt_timeout_ms", "expires_in_ms"),
    *("resource_key", "fairness_key", "unique_key", "tags", *_SEQUENCE_OPTIONS),
)
PLANS_MAX: Final = 100  # in one sync; the next one continues
_CHARACTERS_MAX: Final = 1_000_000
_NAMES_PER_READ: Final = 1_000


class Outdated(NamedTuple):
    plan_id: str
    name: str
    version: int
    task: str


class Refresh(NamedTuple):
    """A worker's answer. `options` has the JSON text of each option that is set, or is None if the worker failed."""

    plan_id: str
    version: int
    options: Mapping[str, str] | None


def refresh(
    tx: Tx, caller: Principal, actor: Actor, worker_id: str, refreshes: Sequence[Refresh]
) -> tuple[list[str], str]:
    """Stores the options. Returns the names of the plans that have changed, and the last name that was examined."""
    refresh_by_plan = {one.plan_id: one for one in refreshes}
    changed_names, last_name = [], ""
    for plan in _run_time_plans(caller).filter(pk__in=refresh_by_plan).select_for_update().order_by("plan_id"):
        _, version, options = refresh_by_plan[plan.plan_id]
        last_name = max(last_name, plan.name)
        before = plans.active_definition(plan)
        # A plan that was replaced meanwhile may have other arguments. It is handed out again.
        if plan.active_version != version or before is None or not caller.in_scope(before.task.queue_id):
            continue
        if options is not None and _apply(tx, caller, actor, plan, before, options):
            changed_names.append(plan.name)
        Plan.objects.filter(pk=plan.pk).update(refreshed_by=worker_id, own_options=plan.own_options)
    return changed_names, last_name


def _apply(
    tx: Tx, caller: Principal, actor: Actor, plan: Plan, before: PlanDefinition, options: Mapping[str, str]
) -> bool:
    stored = task_members(before)
    differing = [
        name for name in OPTIONS if json.loads(stored.get(name, "null")) != json.loads(options.get(name, "null"))
    ]
    if plan.own_options is None:
        plan.own_options = json.dumps(differing)
    own = set(json.loads(plan.own_options))
    if own.intersection(_SEQUENCE_OPTIONS):  # One of them means nothing without the other.
        own.update(_SEQUENCE_OPTIONS)
    replacements = {name: options.get(name) for name in differing if name not in own}
    if not replacements:
        return False
    try:
        definition = with_task_members(before, replacements)
        check_definition(definition, caller.policy)
        changes = plans.switch_definition(tx, plan, before, definition, own_options=plan.own_options)
    except (InvalidArgument, FailedPrecondition) as error:  # This must not fail the sync of the other plans.
        logger.error("a plan cannot follow its task's options", extra={"plan_id": plan.plan_id, "error": error.message})
        return False
    plans.write(tx, actor, "plan.sync", plan, changes, data={"version": changes["active_version"]})
    return True


def to_refresh(caller: Principal, worker_id: str, handlers: Collection[str], *, after: str) -> list[Outdated]:
    # The answer reveals the plans' payloads. That is allowed for a worker, which gets them with each run anyway.
    if not (caller.may(Action.PLANS_READ) or caller.may(Action.WORKERS_CONSUME)):
        return []
    outdated: list[Outdated] = []
    characters = 0
    for plan in _candidates(caller, worker_id, handlers, after):
        definition = plans.active_definition(plan)
        if definition is None or not caller.in_scope(definition.task.queue_id):
            continue
        if definition.task.handler in handlers and plan.name.startswith(f"{definition.task.handler}:"):
            task = parse_document(definition.raw).members()["task"].raw
            outdated.append(Outdated(plan.plan_id, plan.name, plan.active_version, task))
            characters += len(definition.raw)
        if len(outdated) == PLANS_MAX or characters >= _CHARACTERS_MAX:
            break
    return outdated


def _candidates(caller: Principal, worker_id: str, handlers: Collection[str], after: str) -> Iterator[Plan]:
    prefixes = {handler.partition(":")[0] for handler in handlers}
    unrefreshed = _run_time_plans(caller).exclude(refreshed_by=worker_id).only("name", "active_version")
    while True:
        page = list(unrefreshed.filter(name__gt=after).order_by("name")[:_NAMES_PER_READ])
        yield from (plan for plan in page if plan.name.partition(":")[0] in prefixes)
        if len(page) < _NAMES_PER_READ:
            return
        after = page[-1].name


def _run_time_plans(caller: Principal) -> QuerySet[Plan]:
    return Plan.objects.filter(namespace_id=caller.namespace_id, source=None, deleted_at=None)
