"""Keeps the plans that were set at run time in step with their task's name, queue and options in the current code.

Such a plan is named `<handler>:<schedule>`. If `shop.send` is renamed to `mail.send`, the plan `shop.send:daily`
*moves*: it becomes `mail.send:daily`, and keeps its ID, its pause and its fire times.

An option can be a function of the plan's arguments, so only a worker can compute it. A sync therefore hands the
source's newest worker some plans (`to_refresh`), and its next sync brings their options (`refresh`). A plan keeps the
options that its caller has chosen. If the request that set it did not list them, they are those in which it differs
from the code at its first refresh.

Everything here runs in a sync, which has locked the namespace's row.
"""

import json
import logging
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import islice
from typing import Final, NamedTuple

from django.db.models import F, QuerySet

from tasks_app.databases.transactions import Tx
from tasks_app.domain.audit import Actor
from tasks_app.domain.plans import editing, plans
from tasks_app.domain.plans.definitions import PlanDefinition, check_definition, task_members, with_task_members
from tasks_app.domain.plans.task_history import DeclaredTask, History
from tasks_app.domain.tenants.applications import queues_by_name
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import FailedPrecondition, InvalidArgument
from tasks_app.limits import NAME_LENGTH_MAX
from tasks_app.models import Plan
from tasks_app.states import Action
from tasks_app.wire.strict_json import parse_document

MOVES_MAX: Final = 250  # in one sync; the next one continues

logger = logging.getLogger(__name__)
_SEQUENCE_OPTIONS: Final = ("sequence_key", "sequence_on_failure")
OPTIONS: Final = (
    *("priority", "retry", "attempt_timeout_ms", "expires_in_ms"),
    *("resource_key", "fairness_key", "unique_key", "tags", *_SEQUENCE_OPTIONS),
)
REFRESHES_MAX: Final = 100  # in one sync; the next one continues
_CHARACTERS_MAX: Final = 1_000_000  # `to_refresh` stops once its definitions are this long in total
_NAMES_PER_READ: Final = 1_000


def follow_tasks(tx: Tx, caller: Principal, actor: Actor, tasks: Sequence[DeclaredTask], history: History) -> list[str]:
    """Moves the plans whose tasks have a new name or queue, and returns their names."""
    changed = {}
    for name, past in history.items():
        is_former_name = past.handler != name
        has_former_queues = len(past.queues) > 1  # The first is the current queue.
        if is_former_name or has_former_queues:
            changed[name] = past
    if not changed:
        return []
    outdated = _outdated(caller, {task.handler: task.queue for task in tasks}, changed)
    moved = []
    for plan_id, new_name, definition in islice(outdated, MOVES_MAX):
        moved.append(_move(tx, caller, actor, plan_id, new_name, definition))
    return moved


def _outdated(
    caller: Principal, queue_of: Mapping[str, str | None], changed: History
) -> Iterator[tuple[str, str, PlanDefinition]]:
    """Yields (ID, new name, new definition) for each plan that must move.

    `queue_of` has each task's declared queue, by the task's current name. `changed` has the task names to check.
    """
    queue_ids = _usable_queue_ids(caller)
    run_time_plans = Plan.objects.filter(namespace_id=caller.namespace_id, source=None, deleted_at=None)
    active = run_time_plans.filter(version_set__version=F("active_version")).annotate(text=F("version_set__definition"))
    # Most tasks have no plan. The first segments of the plans' names show that without a query for each task.
    prefixes = {name.partition(":")[0] for name in run_time_plans.values_list("name", flat=True)}
    for name, past in changed.items():
        if name.partition(":")[0] not in prefixes:
            continue
        # Only a plan in one of the task's own former queues moves. A plan that was given another queue stays in it.
        current_queue_id = queue_ids.get(queue_of[past.handler] or "")
        new_queues = {
            queue_ids[queue]: current_queue_id for queue in past.queues if queue in queue_ids and current_queue_id
        }
        candidates = active.filter(name__startswith=f"{name}:")
        # If only the queue has changed, plans in the new one are skipped, so that later syncs need not parse them.
        if past.handler == name:
            candidates = candidates.exclude(text__contains=f'"queue_id":"{current_queue_id}"')
        for plan_id, plan_name, text in candidates.order_by("name").values_list("plan_id", "name", "text"):
            before = plans.read_stored(text)
            if before is None or before.task.handler != name or not caller.in_scope(before.task.queue_id):
                continue
            queue_id = new_queues.get(before.task.queue_id, before.task.queue_id)
            is_current = (past.handler, queue_id) == (name, before.task.queue_id)
            # The prefix is checked again, because on SQLite the query ignores case.
            if not is_current and plan_name.startswith(f"{name}:"):
                new_name = past.handler + plan_name.removeprefix(name)
                yield plan_id, new_name, _redirected(before, past.handler, queue_id)


def _usable_queue_ids(caller: Principal) -> dict[str, str]:
    """Returns the IDs of the queues in the caller's scope, by name and by ID, because a task may declare either."""
    queue_ids = {}
    for queue_name, queue_id in queues_by_name(caller.namespace_id).items():
        if caller.in_scope(queue_id):
            queue_ids[queue_name] = queue_ids[queue_id] = queue_id
    return queue_ids


def _move(tx: Tx, caller: Principal, actor: Actor, plan_id: str, name: str, definition: PlanDefinition) -> str:
    """Gives the plan its new name and definition, and returns the name that it has afterwards.

    If another plan of the same task has the new name, this plan is merged into it and deleted. If a plan of another
    task has it, or it is too long, this plan keeps its old name.
    """
    plan, before = plans.find(caller, plan_id, lock=True)
    others = Plan.objects.filter(namespace_id=caller.namespace_id).exclude(pk=plan_id)
    namesake = others.select_for_update().filter(name=name).first()
    namesake_definition = None if namesake is None else _replaceable_definition(caller, namesake, definition)
    if namesake is not None and namesake_definition is not None:
        # The definition that was set last wins. This plan is the newer one if old code has set it again during the
        # deploy. A removed namesake is no longer in use, and always loses.
        if namesake.removed or plan.updated_at > namesake.updated_at:
            editing.replace_definition(tx, actor, namesake, namesake_definition, definition, plan.own_options)
        plans.mark_deleted(tx, actor, plan, reason=f"replaced by {name}")
        return name
    changes = plans.switch_definition(tx, plan, before, definition, own_options=plan.own_options)
    if namesake is None and len(name) <= NAME_LENGTH_MAX:
        changes["name"] = name
    data = {"version": changes["active_version"], "previous_name": plan.name}
    plans.write(tx, actor, "plan.sync", plan, changes, data=data)
    return plan.name


def _replaceable_definition(caller: Principal, plan: Plan, definition: PlanDefinition) -> PlanDefinition | None:
    """Returns the plan's active definition if `definition` may replace it, and otherwise None."""
    active = plans.active_definition(plan)
    is_declared_in_code = plan.source is not None and not plan.removed
    if active is None or is_declared_in_code:
        return None
    if active.task.handler == definition.task.handler and caller.in_scope(active.task.queue_id):
        return active
    return None


def _redirected(definition: PlanDefinition, handler: str, queue_id: str) -> PlanDefinition:
    members = {"handler": json.dumps(handler, ensure_ascii=False), "queue_id": json.dumps(queue_id)}
    return with_task_members(definition, members)


class Outdated(NamedTuple):
    """A plan that a worker must refresh."""

    plan_id: str
    name: str
    version: int
    task: str  # the JSON text of the definition's task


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
    """Stores the options that are not the plan's own, and returns whether the definition changed.

    At the first refresh it may set `plan.own_options`, which the caller saves.
    """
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
    """Returns the next plans of these handlers that the worker has not refreshed, in name order from `after`."""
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
        if len(outdated) == REFRESHES_MAX or characters >= _CHARACTERS_MAX:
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
