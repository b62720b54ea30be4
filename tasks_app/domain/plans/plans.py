"""Creates plans, adds versions, activates, pauses and reads them. `firing.py` submits their tasks.

A version never changes. The row of the plan is the lock of everything that decides whether and what it fires.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from enum import Enum
from typing import Any, Final, TypeVar

from django.db.models import F, QuerySet

from tasks_app import dialect, ids, limits
from tasks_app.domain import audit
from tasks_app.domain.audit import Actor
from tasks_app.domain.plans.definitions import PlanDefinition, definition_fault, stored_definition
from tasks_app.domain.plans.schedule import BadSchedule, Overlap, next_fire_times
from tasks_app.domain.tenants.credentials import Principal, current
from tasks_app.errors import (
    AlreadyExists,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    OrbitError,
    PermissionDenied,
    RevisionConflict,
    first_or_not_found,
    require_length,
)
from tasks_app.instants import from_datetime, to_datetime
from tasks_app.models import Namespace, Plan, PlanFiring, PlanVersion, Queue
from tasks_app.printable import printable_fault
from tasks_app.states import UNFINISHED, Action
from tasks_app.transactions import Tx, reading, unit, unit_with_insert


class BlockReason(Enum):
    """Why a plan that is not paused fires nothing."""

    UNFINISHED_TASK = "UNFINISHED_TASK"  # overlap is SKIP; an UNKNOWN one is unfinished until somebody decides
    UNREADABLE_DEFINITION = "UNREADABLE_DEFINITION"


@dataclass(frozen=True, slots=True)
class Block:
    """What holds a plan up; `task_id` and `task_state` are those of an unfinished task."""

    reason: BlockReason
    task_id: str | None = None
    task_state: str | None = None


@dataclass(frozen=True, slots=True)
class PlanView:
    """A plan as it is shown. `definition` is the JSON text of the active version, None where it cannot be read;
    `next_fire_times` are microseconds. An unfinished task is looked for where one plan is asked for, not in lists.
    """

    plan: Plan
    definition: str | None
    next_fire_times: tuple[int, ...]
    blocked: Block | None


# -- making and changing


def create(principal: Principal, name: str, definition: PlanDefinition, *, actor: Actor) -> PlanView:
    """A new plan with version 1 active.

    Raises InvalidArgument, PayloadTooLarge, AlreadyExists (with the `plan_id` that has the name), NotFound or
    PermissionDenied for the queue of its task, FailedPrecondition where the namespace has no room for another.
    """
    name_fault = printable_fault(name, length_max=limits.NAME_LENGTH_MAX)

    def run(tx: Tx) -> PlanView:
        now = _allowed(tx, principal)
        if name_fault is not None:
            raise InvalidArgument.field("name", name_fault)
        _judge(now, definition)
        _require_queue(now, definition)
        taken = Plan.objects.filter(namespace_id=now.namespace_id, name=name).first()
        if taken is not None:
            raise AlreadyExists(
                "a plan of this name exists already",
                details=[{"field": "name", "reason": "is taken", "plan_id": taken.plan_id}],
            )
        _require_room(now.namespace_id)
        plan = Plan.objects.create(
            plan_id=ids.new_id(tx.now_us),
            namespace_id=now.namespace_id,
            name=name,
            activated_at=to_datetime(tx.now_us),
            next_fire_at=_next_fire_at(definition, tx.now_us),
            created_by=now.credential_id or None,
            created_at=to_datetime(tx.now_us),
            updated_at=to_datetime(tx.now_us),
        )
        _insert_version(tx, plan.plan_id, 1, definition)
        audit.write(
            tx, actor, "plan.create", "plan", plan.plan_id, namespace_id=now.namespace_id, revision_after=1,
            data={"name": name},
        )  # fmt: skip
        return _view(plan, definition)

    return unit_with_insert(run, unique="plan_name_unique")


def add_version(principal: Principal, plan_id: str, definition: PlanDefinition, *, actor: Actor) -> PlanVersion:
    """The next version of a plan; it fires once it is activated. Raises what `create` raises."""

    def run(tx: Tx) -> PlanVersion:
        now = _allowed(tx, principal)
        _judge(now, definition)
        plan = _locked(now, plan_id)
        _require_queue(now, definition)
        version = plan.versions + 1
        _write(tx, plan, {"versions": version}, "plan.version", actor=actor, data={"version": version})
        return _insert_version(tx, plan_id, version, definition)

    return unit(run)


def activate(principal: Principal, plan_id: str, *, version: int, revision: int, actor: Actor) -> PlanView:
    """Lets a version fire from now on; its intervals count from now. The active one stays as it is.

    Raises NotFound (plan or version), PermissionDenied, RevisionConflict.
    """

    def run(tx: Tx) -> PlanView:
        now = _allowed(tx, principal)
        plan = _locked(now, plan_id)
        if not 1 <= version <= plan.versions:
            raise NotFound("no such version", details=[{"field": "version", "reason": "no such version"}])
        if plan.revision != revision:
            raise RevisionConflict(
                details=[{"field": "revision", "reason": "the plan changed since then", "current": str(plan.revision)}]
            )
        if version != plan.active_version:
            definition = _sound(_definition(plan_id, version))
            now.require_queue(definition.task.queue_id)
            changes = {
                "active_version": version,
                "activated_at": to_datetime(tx.now_us),
                "next_fire_at": None if plan.paused else _next_fire_at(definition, tx.now_us),
            }
            _write(tx, plan, changes, "plan.activate", actor=actor, data={"version": version})
        return _shown(plan)

    return unit(run)


def pause(principal: Principal, plan_id: str, *, note: str | None, actor: Actor) -> PlanView:
    """Nothing fires until the plan is resumed; times that pass meanwhile never count. Repeatable: a new note takes the
    place of the old one.
    """
    return _pause_or_resume(principal, plan_id, paused=True, note=note, actor=actor)


def resume(principal: Principal, plan_id: str, *, note: str | None, actor: Actor) -> PlanView:
    """Fires again from the next fire time on. Repeatable."""
    return _pause_or_resume(principal, plan_id, paused=False, note=note, actor=actor)


def _pause_or_resume(principal: Principal, plan_id: str, *, paused: bool, note: str | None, actor: Actor) -> PlanView:
    require_length("note", note, 1, limits.REASON_LENGTH_MAX)

    def run(tx: Tx) -> PlanView:
        now = _allowed(tx, principal)
        plan = _locked(now, plan_id)
        changes: dict[str, Any] = {}
        if plan.paused != paused:
            changes = {"paused": paused, "note": note, "next_fire_at": None}
            if not paused:
                _require_room(plan.namespace_id)
                # Intervals go on in their own even steps; what passed meanwhile is neither fired nor missed.
                definition = _sound(_definition(plan_id, plan.active_version))
                changes["next_fire_at"] = _next_fire_at(definition, tx.now_us, anchor=from_datetime(plan.activated_at))
        elif note is not None and note != plan.note:
            changes = {"note": note}
        if changes:
            verb = "plan.pause" if paused else "plan.resume"
            _write(tx, plan, changes, verb, actor=actor, reason=note)
        return _shown(plan)

    return unit(run)


def _allowed(tx: Tx, principal: Principal) -> Principal:
    now = current(tx, principal)
    now.require(Action.PLANS_MANAGE)
    return now


def _judge(principal: Principal, definition: PlanDefinition) -> None:
    fault = definition_fault(definition, principal.policy)
    if fault is not None:
        raise fault


def _require_queue(principal: Principal, definition: PlanDefinition) -> None:
    queue_id = definition.task.queue_id
    if not Queue.objects.filter(queue_id=queue_id, namespace_id=principal.namespace_id).exists():
        place = f"{definition.task.path}.queue_id" if definition.task.path else "queue_id"
        raise NotFound("no such queue", details=[{"field": place, "reason": "no such queue"}])
    principal.require_queue(queue_id)


def _require_room(namespace_id: str) -> None:
    """Raises FailedPrecondition. The row of the namespace is locked, so that two at once do not take the same place."""
    most = Namespace.objects.select_for_update().get(namespace_id=namespace_id).max_plans
    count = Plan.objects.filter(namespace_id=namespace_id, paused=False).count()
    if most is not None and count >= most:
        raise FailedPrecondition(
            f"the namespace has {count} plans that are not paused, and may have {most}; pause one, or have the operator"
            " raise max_plans",
            details=[{"field": "max_plans", "reason": "is reached", "maximum": most, "current": count}],
        )


def _next_fire_at(definition: PlanDefinition, now_us: int, *, anchor: int | None = None) -> datetime | None:
    """Counted from `anchor`, or from now. Raises FailedPrecondition for a stored schedule that means nothing here."""
    try:
        at = definition.timing().schedule.next_after(now_us, anchor=now_us if anchor is None else anchor)
    except BadSchedule as error:
        raise FailedPrecondition(
            "the schedule of this version means nothing on this node",
            details=[{"field": "definition.schedule", "reason": str(error)}],
        ) from None
    return None if at is None else to_datetime(at)


def _insert_version(tx: Tx, plan_id: str, version: int, definition: PlanDefinition) -> PlanVersion:
    created_at = to_datetime(tx.now_us)
    return PlanVersion.objects.create(
        plan_id=plan_id, version=version, definition=definition.raw, created_at=created_at
    )


def _write(
    tx: Tx,
    plan: Plan,
    changes: dict[str, Any],
    action: str,
    *,
    actor: Actor,
    reason: str | None = None,
    data: dict[str, Any] | None = None,
) -> None:
    """Changes a plan that is locked, in the database and in the object."""
    revision = plan.revision + 1
    changes |= {"revision": revision, "updated_at": to_datetime(tx.now_us)}
    Plan.objects.filter(plan_id=plan.plan_id).update(**changes)
    audit.write(
        tx, actor, action, "plan", plan.plan_id, namespace_id=plan.namespace_id, reason=reason,
        revision_before=plan.revision, revision_after=revision, data=data,
    )  # fmt: skip
    for name, value in changes.items():
        setattr(plan, name, value)


# -- rows


def _find(namespace_id: str, plan_id: str) -> Plan:
    return first_or_not_found(Plan.objects.filter(plan_id=plan_id, namespace_id=namespace_id), "no such plan")


def _locked(principal: Principal, plan_id: str) -> Plan:
    plan = Plan.objects.select_for_update().filter(plan_id=plan_id).first()
    if plan is None or plan.namespace_id != principal.namespace_id:
        raise NotFound("no such plan")
    _require_in_scope(principal, _definition(plan_id, plan.active_version))
    return plan


def _definition(plan_id: str, version: int) -> PlanDefinition | None:
    return _read(PlanVersion.objects.get(plan_id=plan_id, version=version).definition)


def _read(raw: str) -> PlanDefinition | None:
    """None for a text that this version cannot read: written by a later one, or broken. The plan is shown all the same,
    can be paused, and fires again once a sound version is active.
    """
    try:
        return stored_definition(raw)
    except OrbitError:
        return None


def _sound(definition: PlanDefinition | None) -> PlanDefinition:
    if definition is None:
        raise FailedPrecondition("the definition of this version cannot be read; make and activate another version")
    return definition


def _in_scope(principal: Principal, definition: PlanDefinition | None) -> bool:
    """What has no readable queue is for credentials that may touch every queue."""
    return principal.queue_scope is None or (definition is not None and principal.in_scope(definition.task.queue_id))


def _require_in_scope(principal: Principal, definition: PlanDefinition | None) -> None:
    if definition is not None:
        principal.require_queue(definition.task.queue_id)
    elif principal.queue_scope is not None:
        raise PermissionDenied("the queue of the plan cannot be read, and the credential is for a list of queues")


def _shown(plan: Plan) -> PlanView:
    return _view(plan, _definition(plan.plan_id, plan.active_version))


def _view(plan: Plan, definition: PlanDefinition | None, blocked: Block | None = None) -> PlanView:
    if definition is None:
        return PlanView(plan, None, (), Block(BlockReason.UNREADABLE_DEFINITION))
    times: list[int] = []
    if plan.next_fire_at is not None:
        first = from_datetime(plan.next_fire_at)
        times = [first, *_later_fire_times(plan, definition, first)]
    return PlanView(plan, definition.raw, tuple(times), blocked)


def _later_fire_times(plan: Plan, definition: PlanDefinition, after: int) -> list[int]:
    """None for a schedule that was sound where it was made and means nothing on this node, whose zone files are older:
    that must not hide the plan, nor the list that it stands in. That it cannot be fired here is logged at each try.
    """
    try:
        schedule = definition.timing().schedule
    except BadSchedule:
        return []
    anchor = from_datetime(plan.activated_at)
    return next_fire_times(schedule, after=after, anchor=anchor, count=limits.NEXT_FIRE_TIMES_SHOWN - 1)


# -- reading


def get(principal: Principal, plan_id: str) -> PlanView:
    """Raises NotFound; PermissionDenied for a plan whose queue is outside the credential's scope."""
    plan, definition = _visible(principal, plan_id)
    blocked = None
    if definition is not None and definition.overlap == Overlap.SKIP.value and not plan.paused:
        with reading() as tx:
            task = unfinished_task(tx, plan_id)
        blocked = None if task is None else Block(BlockReason.UNFINISHED_TASK, *task)
    return _view(plan, definition, blocked)


def page(principal: Principal, *, limit: int, after: str | None) -> tuple[list[PlanView], str | None]:
    """Up to `limit` plans whose queue is in the credential's scope, oldest first, and the id to go on after (None at
    the end). Fewer where their definitions are large: see `_page`.
    """
    own = Plan.objects.filter(namespace_id=principal.namespace_id, version_set__version=F("active_version"))

    def read(plan: Any) -> PlanView | None:
        definition = _read(plan.definition)
        return _view(plan, definition) if _in_scope(principal, definition) else None

    rows = own.annotate(definition=F("version_set__definition"))
    return _page(rows, "plan_id", read, limit=limit, after=after or "")


_ROWS_PER_LOOK: Final = 20
_OVERLAP_LOOKS_BACK: Final = 1000  # firings
_View = TypeVar("_View", PlanView, PlanVersion)
_Place = TypeVar("_Place", str, int)


def _page(
    every: QuerySet[Any], column: str, read: Callable[[Any], _View | None], *, limit: int, after: _Place
) -> tuple[list[_View], _Place | None]:
    """One page of what `read` lets through, in the order of `column`, and the place in it of the last row that was
    looked at where there may be more. Each row has a `definition`.

    200 definitions of 256 KiB would be 50 MiB for one request, and plans that the credential may not see cost the
    same to read. So a page ends early, even empty, after `PLAN_PAGE_BYTES_MAX` or `PLAN_PAGE_ROWS_MAX`.
    """
    found: list[_View] = []
    size = looked_at = 0
    last = after
    while True:
        rows = every.filter(**{f"{column}__gt": last}).order_by(column)[:_ROWS_PER_LOOK]
        for row in rows:
            if len(found) == limit or size >= limits.PLAN_PAGE_BYTES_MAX or looked_at == limits.PLAN_PAGE_ROWS_MAX:
                return found, last
            last, looked_at, size = getattr(row, column), looked_at + 1, size + len(row.definition)
            view = read(row)
            if view is not None:
                found.append(view)
        if len(rows) < _ROWS_PER_LOOK:
            return found, None


def versions(
    principal: Principal, plan_id: str, *, limit: int, after: int | None
) -> tuple[list[PlanVersion], int | None]:
    """Up to `limit` versions, first to last, and the version to go on after (None at the end); without those on queues
    outside the credential's scope. Fewer where their definitions are large: see `_page`. Raises what `get` raises.
    """

    def read(version: PlanVersion) -> PlanVersion | None:
        # To read a definition takes longer than to show it, and most credentials may see every queue.
        if principal.queue_scope is None or _in_scope(principal, _read(version.definition)):
            return version
        return None

    _visible(principal, plan_id)
    return _page(PlanVersion.objects.filter(plan_id=plan_id), "version", read, limit=limit, after=after or 0)


def firings(
    principal: Principal, plan_id: str, *, limit: int, before: int | None
) -> tuple[list[PlanFiring], int | None]:
    """Up to `limit` firings, newest first, and the fire time to go on before. Raises what `get` raises."""
    _visible(principal, plan_id)
    rows = PlanFiring.objects.filter(plan_id=plan_id).order_by("-fire_time")
    if before is not None:
        rows = rows.filter(fire_time__lt=before)
    found = list(rows[: limit + 1])
    return found[:limit], from_datetime(found[limit - 1].fire_time) if len(found) > limit else None


def _visible(principal: Principal, plan_id: str) -> tuple[Plan, PlanDefinition | None]:
    plan = _find(principal.namespace_id, plan_id)
    definition = _definition(plan_id, plan.active_version)
    _require_in_scope(principal, definition)
    return plan, definition


def find_active(principal: Principal, plan_id: str) -> tuple[Plan, PlanDefinition]:
    """A plan with its active definition. Raises NotFound, PermissionDenied, FailedPrecondition."""
    plan, definition = _visible(principal, plan_id)
    return plan, _sound(definition)


def unfinished_task(tx: Tx, plan_id: str) -> tuple[str, str] | None:
    """(task_id, state) of one of the plan's latest tasks that has not ended; one with an unknown outcome first."""
    states = sorted(state.value for state in UNFINISHED)
    row = tx.row(
        "SELECT t.task_id, t.state FROM (SELECT task_id FROM orbit_plan_firing WHERE plan_id = %s AND task_id IS NOT"
        f" NULL ORDER BY fire_time DESC LIMIT {_OVERLAP_LOOKS_BACK}) f JOIN orbit_task t ON t.task_id = f.task_id"
        f" WHERE t.state IN ({dialect.placeholders(states)}) ORDER BY t.state = 'UNKNOWN' DESC LIMIT 1",
        [plan_id, *states],
    )
    return None if row is None else (row[0], row[1])
