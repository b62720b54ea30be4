"""Moves the schedules that were set at run time to their task's current name and queue.

Such a plan has no source, and is named `<handler>:<schedule>`. It keeps its id, its pause and its fire times.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import Final

from django.db.models import F

from tasks_app.databases.transactions import Tx
from tasks_app.domain.audit import Actor
from tasks_app.domain.plans import editing, plans
from tasks_app.domain.plans.definitions import PlanDefinition, stored_definition
from tasks_app.domain.plans.task_history import DeclaredTask, History
from tasks_app.domain.tenants.applications import queues_by_name
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.limits import NAME_LENGTH_MAX
from tasks_app.models import Plan
from tasks_app.wire.strict_json import parse_document

MOVES_MAX: Final = 250  # in one sync, which holds the namespace's lock; the next sync continues


def follow_tasks(tx: Tx, caller: Principal, actor: Actor, tasks: Sequence[DeclaredTask], history: History) -> list[str]:
    """Returns the names of the plans that have changed. The caller holds the lock on the namespace's row."""
    changed = {name: past for name, past in history.items() if past.handler != name or len(past.queues) > 1}
    if not changed:
        return []
    outdated = _outdated(caller, {task.handler: task.queue for task in tasks}, changed)
    return [_move(tx, caller, actor, *one) for one in islice(outdated, MOVES_MAX)]


def _outdated(
    caller: Principal, queue_of: Mapping[str, str | None], changed: History
) -> Iterator[tuple[str, str, PlanDefinition]]:
    """Yields the id, the new name and the new definition of each plan that must move."""
    by_name = queues_by_name(caller.namespace_id)
    ids = {key: one for name, one in by_name.items() if caller.in_scope(one) for key in (name, one)}
    own = Plan.objects.filter(namespace_id=caller.namespace_id, source=None, deleted_at=None)
    active = own.filter(version_set__version=F("active_version")).annotate(text=F("version_set__definition"))
    prefixes = {name.partition(":")[0] for name in own.values_list("name", flat=True)}
    for name, past in changed.items():
        if name.partition(":")[0] not in prefixes:
            continue
        target = ids.get(queue_of[past.handler] or "")
        new_queues = {ids[queue]: target for queue in past.queues if queue in ids and target}
        candidates = active.filter(name__startswith=f"{name}:")
        if past.handler == name:  # This keeps every later sync from reading the plans that have moved.
            candidates = candidates.exclude(text__contains=f'"queue_id":"{target}"')
        for plan_id, plan_name, text in candidates.order_by("name").values_list("plan_id", "name", "text"):
            before = plans.read_stored(text)
            if before is None or before.task.handler != name or not caller.in_scope(before.task.queue_id):
                continue
            queue_id = new_queues.get(before.task.queue_id, before.task.queue_id)
            is_current = (past.handler, queue_id) == (name, before.task.queue_id)
            if not is_current and plan_name.startswith(f"{name}:"):  # On SQLite, the query ignores case.
                yield plan_id, past.handler + plan_name.removeprefix(name), _redirected(before, past.handler, queue_id)


def _move(tx: Tx, caller: Principal, actor: Actor, plan_id: str, name: str, definition: PlanDefinition) -> str:
    """A plan that cannot have the new name keeps its own, and still submits the right task."""
    plan, before = plans.find(caller, plan_id, lock=True)
    others = Plan.objects.filter(namespace_id=caller.namespace_id).exclude(pk=plan_id)
    holder = others.select_for_update().filter(name=name).first()
    if holder is not None and (held := _same_schedule(caller, holder, definition)) is not None:
        if holder.removed or plan.updated_at > holder.updated_at:  # Old code has set it again during the deploy.
            editing.replace_definition(tx, actor, holder, held, definition)
        plans.mark_deleted(tx, actor, plan, reason=f"replaced by {name}")
        return name
    changes = plans.switch_definition(tx, plan, before, definition)
    if holder is None and len(name) <= NAME_LENGTH_MAX:
        changes["name"] = name
    data = {"version": changes["active_version"], "previous_name": plan.name}
    plans.write(tx, actor, "plan.sync", plan, changes, data=data)
    return plan.name


def _same_schedule(caller: Principal, holder: Plan, definition: PlanDefinition) -> PlanDefinition | None:
    """The holder's definition, if it runs the same task and `set_schedule()` could replace it."""
    held = plans.active_definition(holder)
    if held is None or (holder.source is not None and not holder.removed):
        return None
    return held if held.task.handler == definition.task.handler and caller.in_scope(held.task.queue_id) else None


def _redirected(definition: PlanDefinition, handler: str, queue_id: str) -> PlanDefinition:
    task = parse_document(definition.raw).members()["task"].raw
    task = _with_members(task, handler=json.dumps(handler, ensure_ascii=False), queue_id=json.dumps(queue_id))
    return stored_definition(_with_members(definition.raw, task=task))


def _with_members(text: str, **changes: str) -> str:
    """The other members keep their text, so that the numbers in a payload keep every digit."""
    members = {name: node.raw for name, node in parse_document(text).members().items()} | changes
    return "{" + ",".join(f"{json.dumps(name)}:{raw}" for name, raw in members.items()) + "}"
