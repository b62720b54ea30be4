"""Makes the stored plans of a source equal to those that its code declares, in one transaction.

A rename creates a new plan, which inherits the pause and the fire times of the former one, its *predecessor*. The
former plan's row stays, because the code of a rollback knows only the former name.

During a deploy, a source's workers declare different sets of plans, and the newest set that a running worker declares
is in effect. A set's age is the order in which Orbit first saw it, so restarting a worker with old code does not make
its set newer.

Whoever changes the sets holds the lock on the namespace's row.
"""

import hashlib
import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from django.db.models import F

from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.domain.audit import Actor
from tasks_app.domain.plans import firing, following, plans, task_history
from tasks_app.domain.plans.definitions import PlanDefinition, check_definition
from tasks_app.domain.plans.task_history import DeclaredTask
from tasks_app.domain.tenants.applications import require_name
from tasks_app.domain.tenants.credentials import Principal, authorize
from tasks_app.errors import InvalidArgument, limit_reached
from tasks_app.instants import US_PER_SECOND, to_datetime
from tasks_app.models import Plan, PlanSet, PlanSetWorker
from tasks_app.states import Action

PLANS_MAX: Final = 1_000  # in one set
TASKS_MAX: Final = 10_000  # in one set
ALIASES_MAX: Final = 10_000  # in one set

Aliases = Mapping[str, Sequence[str]]  # the name of a plan -> its former names

WORKER_TIMEOUT_SECONDS: Final = 60
# A worker that has stopped counts a little longer, so that a restart does not briefly bring back an older set.
STOP_GRACE_SECONDS: Final = 5
WORKERS_MAX: Final = 10_000  # of a namespace
UNUSED_SETS_KEPT: Final = 1_000  # of a namespace


@dataclass(slots=True)
class Synced:
    """`conflicts` are the declared plans that were left out, because another source or a run-time plan has the name."""

    in_effect: bool
    created: list[str] = field(default_factory=list)
    updated: list[str] = field(default_factory=list)
    removed: list[str] = field(default_factory=list)
    conflicts: list[str] = field(default_factory=list)
    to_refresh: list[following.Outdated] = field(default_factory=list)  # run-time plans that the worker must refresh


@dataclass(frozen=True, slots=True)
class _Difference:
    dropped: list[str]
    to_write: list[str]  # declared, and either new to the source or changed
    added: set[str]  # those in `to_write` that are new to the source
    conflicts: list[str]
    plan_ids: dict[str, str]  # of the plans in `dropped` and `to_write` that have a row


class _MustFireFirst(Exception):
    """Rolls a sync back, because plans that it would change are due. They must first fire as they are."""

    def __init__(self, plan_ids: Sequence[str]) -> None:
        self.plan_ids = plan_ids


def sync(
    principal: Principal,
    source: str,
    worker_id: str,
    declared: Sequence[tuple[str, PlanDefinition]],
    *,
    aliases: Aliases,
    actor: Actor,
    tasks: Sequence[DeclaredTask] = (),
    options_digest: str | None = None,
    refreshes: Sequence[following.Refresh] = (),
) -> Synced:
    """Creates, updates and removes the source's plans, unless a running worker declares a newer set.

    `options_digest` is a hash of the options of the `tasks`. If a worker sends it, the result may list run-time plans
    to refresh. The worker sends their current options as `refreshes` in a later sync.
    """

    def run(tx: Tx, *, fire_first: bool) -> Synced:
        caller = authorize(tx, principal, Action.PLANS_MANAGE)
        require_name("source", source)
        definitions = _checked(caller, declared)
        _check_aliases(definitions, aliases)
        _check_tasks(tasks)
        digest = _digest(definitions, tasks, options_digest)
        max_plans = plans.lock_max_plans(caller.namespace_id)
        # Each queue needs only one check.
        one_per_queue = {definition.task.queue_id: definition for definition in definitions.values()}
        for definition in one_per_queue.values():
            plans.require_queue(caller, definition)
        if not _declare(tx, caller.namespace_id, source, worker_id, digest):
            return Synced(in_effect=False)
        synced = _apply(tx, caller, actor, source, definitions, aliases, max_plans=max_plans, fire_first=fire_first)
        prepare_rollback(tx, actor, caller.namespace_id, source, aliases)
        if tasks:
            # Run-time plans follow their tasks to a new name or queue.
            history = task_history.record(caller.namespace_id, source, digest, tasks)
            synced.updated += following.follow_tasks(tx, caller, actor, tasks, history)
        if options_digest is not None and is_newest_worker(tx, caller.namespace_id, source, worker_id):
            changed_names, last_name = following.refresh(tx, caller, actor, worker_id, refreshes)
            synced.updated += changed_names
            handlers = {task.handler for task in tasks}
            synced.to_refresh = following.to_refresh(caller, worker_id, handlers, after=last_name)
        return synced

    try:
        return run_transaction(lambda tx: run(tx, fire_first=True))
    except _MustFireFirst as due:
        for plan_id in due.plan_ids:
            firing.fire_plan(plan_id)
    # The second try does not check for due plans, or a frequent one could delay the sync forever.
    return run_transaction(lambda tx: run(tx, fire_first=False))


def withdraw(principal: Principal, worker_id: str) -> Synced:
    def run(tx: Tx) -> Synced:
        caller = authorize(tx, principal, Action.PLANS_MANAGE)
        withdraw_worker(tx, caller.namespace_id, worker_id)
        return Synced(in_effect=False)

    return run_transaction(run)


def _checked(caller: Principal, declared: Sequence[tuple[str, PlanDefinition]]) -> dict[str, PlanDefinition]:
    definitions: dict[str, PlanDefinition] = {}
    for index, (name, definition) in enumerate(declared):
        require_name(f"plans[{index}].name", name)
        if name in definitions:
            raise InvalidArgument.field(f"plans[{index}].name", "is listed twice")
        check_definition(definition, caller.policy)
        definitions[name] = definition
    return definitions


def _check_aliases(definitions: Mapping[str, PlanDefinition], aliases: Aliases) -> None:
    if sum(map(len, aliases.values())) > ALIASES_MAX:
        raise InvalidArgument.field("plans", f"must have at most {ALIASES_MAX} aliases in total", maximum=ALIASES_MAX)
    for index, name in enumerate(definitions):
        for position, alias in enumerate(aliases.get(name, ())):
            path = f"plans[{index}].aliases[{position}]"
            require_name(path, alias)
            if alias in definitions:
                raise InvalidArgument.field(path, "is the name of a plan in the list")


def _check_tasks(tasks: Sequence[DeclaredTask]) -> None:
    seen: set[str] = set()
    for index, task in enumerate(tasks):
        require_name(f"tasks[{index}].handler", task.handler)
        if task.handler in seen:
            raise InvalidArgument.field(f"tasks[{index}].handler", "is listed twice")
        seen.add(task.handler)
        if task.queue is not None:
            require_name(f"tasks[{index}].queue", task.queue)
        for position, alias in enumerate(task.aliases):
            require_name(f"tasks[{index}].aliases[{position}]", alias)


def _digest(
    definitions: Mapping[str, PlanDefinition], tasks: Sequence[DeclaredTask], options_digest: str | None
) -> str:
    texts = sorted((name, definition.raw) for name, definition in definitions.items())
    options = [] if options_digest is None else [options_digest]
    return hashlib.sha256(json.dumps([*texts, *sorted(tasks), *options]).encode()).hexdigest()


def _apply(
    tx: Tx,
    caller: Principal,
    actor: Actor,
    source: str,
    definitions: Mapping[str, PlanDefinition],
    aliases: Aliases,
    *,
    max_plans: int | None,
    fire_first: bool,
) -> Synced:
    difference = _compare(caller.namespace_id, source, definitions)
    locked = {name: plans.find(caller, plan_id, lock=True) for name, plan_id in sorted(difference.plan_ids.items())}
    if fire_first:
        due = [plan.plan_id for plan, _ in locked.values() if plans.is_due(tx, plan)]
        if due:
            raise _MustFireFirst(due)

    # The plans that were renamed are read before the next loop removes them, which erases their fire times.
    of_namespace = Plan.objects.filter(namespace_id=caller.namespace_id)
    predecessors = {
        name: predecessor(of_namespace.filter(source=source, name__in=aliases.get(name, ())))
        for name in difference.added
    }
    result = Synced(in_effect=True, removed=difference.dropped, conflicts=difference.conflicts)
    for name in difference.dropped:
        plan, _ = locked[name]
        plans.write(tx, actor, "plan.remove", plan, {"removed": True, "next_fire_at": None}, data={"source": source})
    for name in difference.to_write:
        former = predecessors.get(name)
        if name in locked:
            plan, before = locked[name]
            if former is not None and not former.removed:
                copy_pause(tx, actor, former, plan)
            if plan.removed and not plan.paused:  # The plan will run again, so it counts against the limit.
                plans.require_below_plan_limit(caller.namespace_id, max_plans)
            _update(tx, actor, source, plan, before, definitions[name])
            result.updated.append(name)
        else:
            paused, note = (False, None) if former is None else (former.paused, former.note)
            plan = plans.insert(
                tx, caller, actor, name, definitions[name], max_plans=max_plans, source=source, paused=paused, note=note
            )
            result.created.append(name)
        if former is not None:
            inherit_fire_times(plan, definitions[name], former)
    return result


def _compare(namespace_id: str, source: str, definitions: Mapping[str, PlanDefinition]) -> _Difference:
    of_namespace = Plan.objects.filter(namespace_id=namespace_id)
    active = of_namespace.filter(source=source, removed=False, version_set__version=F("active_version"))
    stored = dict(active.values_list("name", "version_set__definition"))
    dropped = sorted(stored.keys() - definitions.keys())
    differing = sorted(name for name, definition in definitions.items() if stored.get(name) != definition.raw)
    existing = dict(of_namespace.filter(name__in=dropped + differing).values_list("name", "plan_id"))
    # A plan that its source has removed is free for another, so that a task can move between programs.
    free = set(of_namespace.filter(name__in=differing, removed=True).values_list("name", flat=True))
    conflicts = existing.keys() - stored.keys() - free
    return _Difference(
        dropped=dropped,
        to_write=[name for name in differing if name not in conflicts],
        added=definitions.keys() - stored.keys() - conflicts,
        conflicts=sorted(conflicts),
        plan_ids={name: plan_id for name, plan_id in existing.items() if name not in conflicts},
    )


def _update(
    tx: Tx, actor: Actor, source: str, plan: Plan, before: PlanDefinition | None, definition: PlanDefinition
) -> None:
    changes = plans.switch_definition(tx, plan, before, definition) | {"source": source, "removed": False}
    plans.write(tx, actor, "plan.sync", plan, changes, data={"source": source, "version": changes["active_version"]})


def predecessor(former: Iterable[Plan]) -> Plan | None:
    """Prefers a plan that is still in use, and then a paused one."""
    return min(former, key=lambda plan: (plan.removed, not plan.paused, plan.name), default=None)


def inherit_fire_times(plan: Plan, definition: PlanDefinition, former: Plan) -> None:
    """Copies the predecessor's fire times if the schedule is the same, so that a rename does not restart an interval.

    `former` was read before this sync removed it. If it was removed even then, it has no fire times to pass on.
    """
    before = plans.active_definition(former)
    if not former.removed and before is not None and before.has_schedule_of(definition):
        Plan.objects.filter(pk=plan.pk).update(activated_at=former.activated_at, next_fire_at=former.next_fire_at)


def copy_pause(tx: Tx, actor: Actor, origin: Plan, removed: Plan) -> None:
    """Pauses or resumes the `removed` plan, so that it agrees with `origin`."""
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


def _declare(tx: Tx, namespace_id: str, source: str, worker_id: str, digest: str) -> bool:
    """Records the worker's set, and returns whether it is in effect."""
    workers = PlanSetWorker.objects.filter(namespace_id=namespace_id)
    plan_set, is_new = PlanSet.objects.get_or_create(
        namespace_id=namespace_id, source=source, digest=digest, defaults={"created_at": to_datetime(tx.now_us)}
    )
    current = {"plan_set": plan_set, "expires_at": to_datetime(tx.now_us + WORKER_TIMEOUT_SECONDS * US_PER_SECOND)}
    if not workers.filter(worker_id=worker_id).update(**current):
        _make_room(tx, namespace_id)
        PlanSetWorker.objects.create(namespace_id=namespace_id, worker_id=worker_id, **current)
    if is_new:
        _prune_unused_sets(namespace_id)
    running = workers.filter(plan_set__source=source, expires_at__gt=to_datetime(tx.now_us))
    return not running.filter(plan_set_id__gt=plan_set.pk).exists()


def is_newest_worker(tx: Tx, namespace_id: str, source: str, worker_id: str) -> bool:
    """Whether the worker is the last one to have started, among those that run with the set in effect."""
    workers = PlanSetWorker.objects.filter(namespace_id=namespace_id, plan_set__source=source)
    running = workers.filter(expires_at__gt=to_datetime(tx.now_us))
    return running.order_by("-plan_set_id", "-pk").values_list("worker_id", flat=True).first() == worker_id


def withdraw_worker(tx: Tx, namespace_id: str, worker_id: str) -> None:
    """Lets a stopping worker's row expire soon. Its plans remain until another worker declares a different set."""
    end = to_datetime(tx.now_us + STOP_GRACE_SECONDS * US_PER_SECOND)
    PlanSetWorker.objects.filter(namespace_id=namespace_id, worker_id=worker_id, expires_at__gt=end).update(
        expires_at=end
    )


def has_running_worker(tx: Tx, namespace_id: str, source: str) -> bool:
    workers = PlanSetWorker.objects.filter(namespace_id=namespace_id, plan_set__source=source)
    return workers.filter(expires_at__gt=to_datetime(tx.now_us)).exists()


def _make_room(tx: Tx, namespace_id: str) -> None:
    """Deletes the namespace's expired workers, and raises an error if it still has too many for another."""
    workers = PlanSetWorker.objects.filter(namespace_id=namespace_id)
    workers.filter(expires_at__lte=to_datetime(tx.now_us)).delete()
    if (count := workers.count()) >= WORKERS_MAX:
        message = f"{count} workers of the namespace sync plans and the limit is {WORKERS_MAX}"
        raise limit_reached("worker_id", message, maximum=WORKERS_MAX, current=count)


def _prune_unused_sets(namespace_id: str) -> None:
    """Deletes the oldest sets that no worker declares. Recent ones stay, so that old code does not pass for new."""
    used = PlanSetWorker.objects.filter(namespace_id=namespace_id).values("plan_set_id")
    unused = PlanSet.objects.filter(namespace_id=namespace_id).exclude(pk__in=used).order_by("-pk")
    PlanSet.objects.filter(pk__in=list(unused.values_list("pk", flat=True)[UNUSED_SETS_KEPT:])).delete()
