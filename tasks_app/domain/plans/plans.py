"""Creates plans, adds versions, activates, pauses and reads them.

Everything that decides whether and what a plan fires locks the plan's row. A credential that is restricted to some
queues sees only the plans that submit to them.
"""

import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from enum import Enum
from typing import Any, Final

from django.db.models import F, Q, QuerySet

from tasks_app import errors, ids, limits
from tasks_app.databases import dialect
from tasks_app.databases.transactions import Tx, reading, run_insert_transaction, run_transaction
from tasks_app.domain import audit
from tasks_app.domain.audit import Actor
from tasks_app.domain.plans.definitions import PlanDefinition, check_definition, stored_definition
from tasks_app.domain.plans.schedule import BadSchedule, Overlap, next_fire_times
from tasks_app.domain.tenants.applications import require_name
from tasks_app.domain.tenants.credentials import Principal, authorize
from tasks_app.domain.tenants.queues import queue_deleted
from tasks_app.errors import FailedPrecondition, PermissionDenied, first_or_not_found, limit_reached
from tasks_app.instants import from_datetime, to_datetime
from tasks_app.models import Namespace, Plan, PlanFiring, PlanVersion, Queue
from tasks_app.states import UNFINISHED, Action

_ROWS_PER_QUERY: Final = 20  # of a page; few, because each definition can be large
_OVERLAP_FIRINGS: Final = 1000  # The `overlap` rule looks for an unfinished task among this many recent firings.


class BlockReason(Enum):
    UNFINISHED_TASK = "UNFINISHED_TASK"  # overlap is SKIP; an UNKNOWN task is unfinished until it is reconciled
    UNREADABLE_DEFINITION = "UNREADABLE_DEFINITION"


@dataclass(frozen=True, slots=True)
class Block:
    """Why a plan does not fire, and the task that is in its way, if any."""

    reason: BlockReason
    task_id: str | None = None
    task_state: str | None = None


@dataclass(frozen=True, slots=True)
class PlanView:
    plan: Plan
    definition: str | None  # JSON text of the active version; None if it cannot be read
    next_fire_times: tuple[int, ...]
    blocked: Block | None


def create(principal: Principal, name: str, definition: PlanDefinition, *, actor: Actor) -> PlanView:
    def run(tx: Tx) -> PlanView:
        caller = authorize(tx, principal, Action.PLANS_MANAGE)
        require_name("name", name)
        check_definition(definition, caller.policy)
        max_plans = lock_max_plans(caller.namespace_id)
        require_queue(caller, definition)
        if namesake := Plan.objects.filter(namespace_id=caller.namespace_id, name=name).first():
            message = "a plan with this name already exists"
            is_visible = _in_scope(caller, _definition(namesake.plan_id, namesake.active_version))
            existing = {"plan_id": namesake.plan_id} if is_visible else {}
            raise errors.AlreadyExists.about("name", "is taken", message, **existing)
        plan = insert(tx, caller, actor, name, definition, max_plans=max_plans)
        return _view(plan, definition)

    return run_insert_transaction(run, unique="plan_name_unique")


def insert(
    tx: Tx,
    caller: Principal,
    actor: Actor,
    name: str,
    definition: PlanDefinition,
    *,
    max_plans: int | None,
    source: str | None = None,
    paused: bool = False,
    note: str | None = None,
    own_options: str | None = None,
) -> Plan:
    """Creates a plan with its first version. The definition must be valid, the name free and the namespace locked."""
    if not paused:
        require_below_plan_limit(caller.namespace_id, max_plans)
    _require_below_paused_limit(caller.namespace_id, max_plans)
    plan = Plan.objects.create(
        plan_id=ids.new_id(tx.now_us),
        namespace_id=caller.namespace_id,
        name=name,
        source=source,
        activated_at=to_datetime(tx.now_us),
        paused=paused,
        note=note,
        own_options=own_options,
        next_fire_at=None if paused else next_fire_at(definition, tx.now_us, tx.now_us),
        created_by=caller.credential_id or None,
        created_at=to_datetime(tx.now_us),
        updated_at=to_datetime(tx.now_us),
    )
    plan.version_set.create(version=1, definition=definition.raw, created_at=plan.created_at)
    _audit(tx, actor, "plan.create", plan, data={"name": name} if source is None else {"name": name, "source": source})
    return plan


def add_version(principal: Principal, plan_id: str, definition: PlanDefinition, *, actor: Actor) -> PlanVersion:
    def run(tx: Tx) -> PlanVersion:
        caller = authorize(tx, principal, Action.PLANS_MANAGE)
        check_definition(definition, caller.policy)
        plan, _ = find(caller, plan_id, lock=True)
        require_queue(caller, definition)
        version = next_version(plan)
        write(tx, actor, "plan.version", plan, {"versions": version}, data={"version": version})
        return plan.version_set.create(version=version, definition=definition.raw, created_at=plan.updated_at)

    return run_transaction(run)


def next_version(plan: Plan) -> int:
    if plan.versions >= (maximum := limits.PLAN_VERSIONS_MAX):
        message = f"the plan has {plan.versions} versions and the limit is {maximum}; pause it and create a new plan"
        raise limit_reached("versions", message, maximum=maximum, current=plan.versions)
    return plan.versions + 1


def activate(principal: Principal, plan_id: str, *, version: int, revision: int, actor: Actor) -> PlanView:
    """Activates a version, unless it is active already. An interval schedule then counts from now."""

    def run(tx: Tx) -> PlanView:
        caller = authorize(tx, principal, Action.PLANS_MANAGE)
        lock_namespace(caller.namespace_id)
        plan, definition = find(caller, plan_id, lock=True)
        if not 1 <= version <= plan.versions:
            raise errors.NotFound.about("version", "no such version", "no such version")
        if plan.revision != revision:
            raise errors.RevisionConflict.about(
                "revision", "the plan has changed since the given revision", current=str(plan.revision)
            )
        if version != plan.active_version:
            definition = _readable(_definition(plan_id, version))
            require_queue(caller, definition)
            is_stopped = plan.paused or plan.removed
            changes = {
                "active_version": version,
                "own_options": None,
                "refreshed_by": None,  # No worker has compared this version with its code yet.
                "activated_at": to_datetime(tx.now_us),
                "next_fire_at": None if is_stopped else next_fire_at(definition, tx.now_us, tx.now_us),
            }
            write(tx, actor, "plan.activate", plan, changes, data={"version": version})
        return _view(plan, definition)

    return run_transaction(run)


def switch_definition(
    tx: Tx, plan: Plan, before: PlanDefinition | None, definition: PlanDefinition, *, own_options: str | None = None
) -> dict[str, Any]:
    """Stores the definition as a version of a locked plan, and returns the changes that activate it, for `write`.

    If the plan has had the new definition earlier, that version is reused. If the schedule stays the same, the plan
    keeps its fire times.
    """
    changes: dict[str, Any] = {"own_options": own_options, "refreshed_by": None}
    version = plan.version_set.filter(definition=definition.raw).values_list("version", flat=True).first()
    if version is None:
        version = changes["versions"] = next_version(plan)
        plan.version_set.create(version=version, definition=definition.raw, created_at=to_datetime(tx.now_us))
    changes["active_version"] = version
    keeps_times = not plan.removed and before is not None and before.has_schedule_of(definition)
    if not keeps_times:
        changes["activated_at"] = to_datetime(tx.now_us)
        # A time that became due a moment ago stays the next one, and fires with the new version.
        if not plan.paused and not is_due(tx, plan):
            changes["next_fire_at"] = next_fire_at(definition, tx.now_us, tx.now_us)
    return changes


def is_due(tx: Tx, plan: Plan) -> bool:
    return plan.next_fire_at is not None and from_datetime(plan.next_fire_at) <= tx.now_us


def pause(principal: Principal, plan_id: str, *, note: str | None, actor: Actor) -> PlanView:
    """Fire times during the pause are not caught up. Pausing again replaces the note."""
    return _pause_or_resume(principal, plan_id, paused=True, note=note, actor=actor)


def resume(principal: Principal, plan_id: str, *, note: str | None, actor: Actor) -> PlanView:
    return _pause_or_resume(principal, plan_id, paused=False, note=note, actor=actor)


def _pause_or_resume(principal: Principal, plan_id: str, *, paused: bool, note: str | None, actor: Actor) -> PlanView:
    errors.require_length("note", note, 1, limits.REASON_LENGTH_MAX)

    def run(tx: Tx) -> PlanView:
        caller = authorize(tx, principal, Action.PLANS_MANAGE)
        # The namespace is locked before the plan, in the same order as in a sync.
        max_plans = None if paused else lock_max_plans(caller.namespace_id)
        plan, definition = find(caller, plan_id, lock=True)
        changes: dict[str, Any] = {}
        if plan.paused != paused:
            changes = {"paused": paused, "note": note, "next_fire_at": None}
            if not paused and not plan.removed:
                require_below_plan_limit(plan.namespace_id, max_plans)
                # Intervals keep their original alignment. Fire times during the pause count as neither fired nor
                # missed.
                anchor = from_datetime(plan.activated_at)
                changes["next_fire_at"] = next_fire_at(_readable(definition), tx.now_us, anchor)
        elif note is not None and note != plan.note:
            changes = {"note": note}
        if changes:
            write(tx, actor, "plan.pause" if paused else "plan.resume", plan, changes, reason=note)
        return _view(plan, definition)

    return run_transaction(run)


def mark_deleted(tx: Tx, actor: Actor, plan: Plan, *, reason: str | None) -> None:
    now = to_datetime(tx.now_us)
    changes = {
        # The plan may have fired while this waited for its lock, and its deletion must not seem earlier than that.
        "deleted_at": max(now, plan.last_fired_at or now),
        "deleted_name": plan.name,
        "name": f" deleted {plan.plan_id}",  # No valid name begins with a space.
        "paused": True,
        "note": None,
        "next_fire_at": None,
        "removed": plan.source is not None,  # A sync reads only those of its source's plans that are not removed.
    }
    write(tx, actor, "plan.delete", plan, changes, reason=reason, data={"name": plan.name})


def require_queue(principal: Principal, definition: PlanDefinition) -> None:
    """Checks that the definition's queue exists, and is in the principal's scope.

    If the definition becomes active, the caller must lock the namespace first, so that nobody deletes the queue.
    """
    queue_id, field = definition.task.queue_id, f"{definition.task.path}.queue_id"
    own = Queue.objects.filter(queue_id=queue_id, namespace_id=principal.namespace_id)
    queue = first_or_not_found(own, "no such queue", field=field)
    principal.require_queue(queue_id)
    if queue.deleted_at is not None:
        raise queue_deleted(field)


def lock_namespace(namespace_id: str) -> Namespace:
    """Locks the namespace's row.

    This lock is outside the usual order, so no transaction that accepts or runs tasks may take it.
    """
    return Namespace.objects.select_for_update().get(namespace_id=namespace_id)


def lock_max_plans(namespace_id: str) -> int | None:
    """Returns the limit, under a lock so that concurrent requests cannot exceed it."""
    return lock_namespace(namespace_id).max_plans


def require_below_plan_limit(namespace_id: str, max_plans: int | None) -> None:
    if max_plans is None:
        return
    count = Plan.objects.filter(namespace_id=namespace_id, paused=False, removed=False).count()
    if count >= max_plans:
        message = (
            f"the namespace has {count} plans that are not paused and the limit is {max_plans}; pause one, "
            "or have the operator raise max_plans"
        )
        raise limit_reached("max_plans", message, maximum=max_plans, current=count)


def _require_below_paused_limit(namespace_id: str, max_plans: int | None) -> None:
    """This is checked when a plan is created, not when one is paused, because pausing must always be possible."""
    if max_plans is None:
        return
    maximum = max(limits.PAUSED_PLANS_MAX, limits.PAUSED_PLANS_PER_PLAN * max_plans)
    count = Plan.objects.filter(Q(paused=True) | Q(removed=True), namespace_id=namespace_id, deleted_at=None).count()
    if count >= maximum:
        message = (
            f"the namespace has {count} paused plans and the limit is {maximum}; reuse one by adding a version, or have"
            " the operator raise max_plans"
        )
        raise limit_reached("paused_plans", message, maximum=maximum, current=count)


def next_fire_at(definition: PlanDefinition, now_us: int, anchor: int) -> datetime | None:
    try:
        at = next(definition.timing().schedule.times_after(now_us, anchor=anchor), None)
    except BadSchedule as error:
        message = "the schedule of this version is not valid on this node"
        raise FailedPrecondition.about("definition.schedule", str(error), message) from None
    return None if at is None else to_datetime(at)


def write(tx: Tx, actor: Actor, action: str, plan: Plan, changes: dict[str, Any], **entry: Any) -> None:
    """Saves changes to a locked plan, raises its revision, and audits them. `entry` is for the audit entry."""
    changes |= {"revision": plan.revision + 1, "updated_at": to_datetime(tx.now_us)}
    for name, value in changes.items():
        setattr(plan, name, value)
    plan.save(update_fields=list(changes))
    _audit(tx, actor, action, plan, revision_before=plan.revision - 1, **entry)


def _audit(tx: Tx, actor: Actor, action: str, plan: Plan, **entry: Any) -> None:
    audit.write(
        tx, actor, action, "plan", plan.pk, namespace_id=plan.namespace_id, revision_after=plan.revision, **entry
    )


def find(principal: Principal, plan_id: str, *, lock: bool = False) -> tuple[Plan, PlanDefinition | None]:
    """Returns a plan and its active definition, which is None if it cannot be parsed.

    A deleted plan can be read, but locking it for a change raises NotFound.
    """
    rows = Plan.objects.filter(plan_id=plan_id, namespace_id=principal.namespace_id)
    plan = first_or_not_found(rows.select_for_update() if lock else rows, "no such plan")
    definition = _definition(plan_id, plan.active_version)
    if definition is not None:
        principal.require_queue(definition.task.queue_id)
    elif principal.queue_scope is not None:
        raise PermissionDenied(
            "the plan's queue cannot be determined, and the credential is restricted to specific queues"
        )
    if lock:
        require_not_deleted(plan)
    return plan, definition


def require_not_deleted(plan: Plan) -> None:
    if plan.deleted_at is not None:
        raise errors.NotFound.about("plan_id", "was deleted", "the plan was deleted")


def active_definition(plan: Plan) -> PlanDefinition | None:
    return _definition(plan.plan_id, plan.active_version)


def _definition(plan_id: str, version: int) -> PlanDefinition | None:
    return read_stored(PlanVersion.objects.get(plan_id=plan_id, version=version).definition)


def read_stored(raw: str) -> PlanDefinition | None:
    """Returns None if the definition is corrupt or was written by a later release.

    Such a plan is still listed and can be paused. It fires again once a readable version is active.
    """
    try:
        return stored_definition(raw)
    except errors.OrbitError:
        return None


def _readable(definition: PlanDefinition | None) -> PlanDefinition:
    if definition is None:
        raise FailedPrecondition("the definition of this version cannot be parsed; create and activate another version")
    return definition


def _in_scope(principal: Principal, definition: PlanDefinition | None) -> bool:
    return principal.queue_scope is None or (definition is not None and principal.in_scope(definition.task.queue_id))


def _view(plan: Plan, definition: PlanDefinition | None, blocked: Block | None = None) -> PlanView:
    if definition is None:
        return PlanView(plan, None, (), Block(BlockReason.UNREADABLE_DEFINITION))
    times: list[int] = []
    if plan.next_fire_at is not None:
        times = [from_datetime(plan.next_fire_at)]
        # A schedule can be invalid on a node with older time zone data. The plan is then shown with only its stored
        # next time. Each firing logs the error.
        with contextlib.suppress(BadSchedule):
            schedule, anchor = definition.timing().schedule, from_datetime(plan.activated_at)
            times += next_fire_times(schedule, after=times[0], anchor=anchor, count=limits.NEXT_FIRE_TIMES_SHOWN - 1)
    return PlanView(plan, definition.raw, tuple(times), blocked)


def get(principal: Principal, plan_id: str) -> PlanView:
    plan, definition = find(principal, plan_id)
    blocked = None
    if definition is not None and definition.overlap == Overlap.SKIP and not plan.paused:
        with reading() as tx:
            task = unfinished_task(tx, plan_id)
        blocked = None if task is None else Block(BlockReason.UNFINISHED_TASK, *task)
    return _view(plan, definition, blocked)


def page(principal: Principal, *, limit: int, after: str | None) -> tuple[list[PlanView], str | None]:
    own = Plan.objects.filter(namespace_id=principal.namespace_id, version_set__version=F("active_version"))

    def read(plan: Any) -> PlanView | None:
        definition = read_stored(plan.definition)
        return _view(plan, definition) if _in_scope(principal, definition) else None

    rows = own.filter(deleted_at=None).annotate(definition=F("version_set__definition"))
    return _page(rows, "plan_id", read, limit=limit, after=after or "")


def _page[View, Position: (str, int)](
    queryset: QuerySet[Any], column: str, read: Callable[[Any], View | None], *, limit: int, after: Position
) -> tuple[list[View], Position | None]:
    """Returns a page of what `read` makes of the rows, and the position to continue after. None skips a row.

    Definitions can be large, so a page also ends at a limit of bytes or rows read, even if it is still empty.
    """
    items: list[View] = []
    bytes_read = rows_read = 0
    last = after
    while True:
        rows = queryset.filter(**{f"{column}__gt": last}).order_by(column)[:_ROWS_PER_QUERY]
        for row in rows:
            if (
                len(items) == limit
                or bytes_read >= limits.PLAN_PAGE_BYTES_MAX
                or rows_read == limits.PLAN_PAGE_ROWS_MAX
            ):
                return items, last
            last = getattr(row, column)
            rows_read += 1
            bytes_read += len(row.definition)
            view = read(row)
            if view is not None:
                items.append(view)
        if len(rows) < _ROWS_PER_QUERY:
            return items, None


def versions(
    principal: Principal, plan_id: str, *, limit: int, after: int | None
) -> tuple[list[PlanVersion], int | None]:
    def read(version: PlanVersion) -> PlanVersion | None:
        # Parsing a definition takes longer than showing it, and most credentials may see every queue.
        if principal.queue_scope is None or _in_scope(principal, read_stored(version.definition)):
            return version
        return None

    find(principal, plan_id)
    rows = PlanVersion.objects.filter(plan_id=plan_id)
    return _page(rows, "version", read, limit=limit, after=after or 0)


def firings(
    principal: Principal, plan_id: str, *, limit: int, before: int | None
) -> tuple[list[PlanFiring], int | None]:
    find(principal, plan_id)
    rows = PlanFiring.objects.filter(plan_id=plan_id).order_by("-fire_time")
    if before is not None:
        rows = rows.filter(fire_time__lt=before)
    newest = list(rows[: limit + 1])
    return newest[:limit], from_datetime(newest[limit - 1].fire_time) if len(newest) > limit else None


def find_active(principal: Principal, plan_id: str) -> tuple[Plan, PlanDefinition]:
    plan, definition = find(principal, plan_id)
    return plan, _readable(definition)


def unfinished_task(tx: Tx, plan_id: str) -> tuple[str, str] | None:
    """Returns the ID and state of a recent unfinished task, preferably an UNKNOWN one."""
    states = sorted(state.value for state in UNFINISHED)
    return tx.row(
        "SELECT t.task_id, t.state FROM (SELECT task_id FROM orbit_plan_firing WHERE plan_id = %s AND task_id IS NOT"
        f" NULL ORDER BY fire_time DESC LIMIT {_OVERLAP_FIRINGS}) f JOIN orbit_task t ON t.task_id = f.task_id"
        f" WHERE t.state IN ({dialect.placeholders(states)}) ORDER BY t.state = 'UNKNOWN' DESC LIMIT 1",
        [plan_id, *states],
    )
