"""Submits the tasks of plans, when they are due or on request.

Several servers may fire the same plan at once, so a firing has the idempotency key `{plan_id}:{fire time in UTC}`, and
only one task is created. The transaction that accepts the task also locks the plan, and checks that the fire time is
still due. It is not if the plan was paused, switched to another version or advanced by another server.

A fire time that creates no task is recorded under the same lock, together with the next fire time.
"""

import hashlib
import json
import random
import time
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from django.db import IntegrityError

from tasks_app.databases import crash_points, dialect
from tasks_app.databases.dialect import insert_statement
from tasks_app.databases.transactions import Tx, reading, run_transaction, violated
from tasks_app.domain import audit
from tasks_app.domain.audit import SYSTEM, Actor
from tasks_app.domain.core.submission.submission import Accepted, IfHeld, Submission, accept
from tasks_app.domain.merging.unique_keys import UniqueKeyHeld
from tasks_app.domain.plans.definitions import PlanDefinition, stored_definition
from tasks_app.domain.plans.plans import find_active, require_not_deleted, unfinished_task
from tasks_app.domain.plans.schedule import BadSchedule, Due, Misfire, Overlap, due
from tasks_app.domain.queries.reads import TaskView
from tasks_app.domain.tenants.credentials import Principal, operator_of
from tasks_app.errors import IdempotencyConflict, OrbitError, Unavailable
from tasks_app.instants import format_rfc3339, from_datetime, to_datetime
from tasks_app.models import FiringStatus, Operation, Plan, PlanFiring
from tasks_app.observability import telemetry
from tasks_app.rules.submission_request import digest
from tasks_app.runtime.failure_backoff import FailureBackoff, is_lock_error, short_lock_timeout
from tasks_app.runtime.overload import UNLOADED, Load
from tasks_app.states import Action

PLANS_PER_PASS: Final = 50
TURN_SECONDS: Final = 0.1  # how long `fire_due`, or one plan in it, may keep firing before others get a turn
MISSED_ROWS_MAX: Final = 1000  # missed firings that get a row each, per pass; all are counted
_TRIES_MAX: Final = 5  # of a trigger whose plan keeps changing its version
_failing: FailureBackoff[str] = FailureBackoff("plan")


class _Superseded(Exception):
    """The plan has changed since it was read: another node fired it, or it was edited."""


class _Overlapping(Exception):
    """A task of the plan is unfinished, and the version's overlap rule skips the firing."""


@dataclass(frozen=True, slots=True)
class _DuePlan:
    plan_id: str
    namespace_id: str
    version: int
    activated_at: int
    next_fire_at: int
    definition: PlanDefinition
    now_us: int
    # Set by a recovery from a backup, to mark the plan's tasks as ones that may have run before.
    restored_at: int = 0


def fire_due(load: Load = UNLOADED, *, limit: int = PLANS_PER_PASS) -> int:
    """Fires up to `limit` due plans, round robin by application. Unless it returns 0, call it again at once.

    An application is *flooding* if it sends more requests than this server can queue. Its plans that fire more than
    once a minute are then *throttled*: only the most overdue one fires, and the returned count omits it. A failing plan
    is logged and retried later, and blocks no others.
    """
    fired_count = 0
    end = time.monotonic() + TURN_SECONDS
    flooding = load.flooding
    excluded_plans = _failing.skipped()
    stuck_namespaces: set[str] = set()  # namespaces in which a lock wait timed out: each further plan would wait too
    while fired_count < limit:
        now, rows = _next_due(excluded_plans, limit - fired_count, load)
        if not rows:
            break
        for rank, application_id, plan_id, namespace_id, version, activated_at, next_fire_at, raw in rows:
            # When the time is up, return, so that the next call sees the plans that have become due meanwhile. But
            # first fire at least one plan, and every application's most overdue plan, which has rank 1.
            if rank > 1 and fired_count and time.monotonic() > end:
                return fired_count
            excluded_plans.add(plan_id)
            try:
                is_throttled = application_id in flooding and _is_frequent(raw)
                if namespace_id in stuck_namespaces or (is_throttled and rank > 1):
                    continue
                plan = _DuePlan(plan_id, namespace_id, version, activated_at, next_fire_at, stored_definition(raw), now)
                with short_lock_timeout():
                    _fire(plan, seconds=0 if is_throttled else TURN_SECONDS)
            except Exception as error:
                _failing.failed(plan_id, error, plan_id=plan_id, namespace_id=namespace_id)
                if is_lock_error(error):
                    stuck_namespaces.add(namespace_id)
            else:
                _failing.succeeded(plan_id)
                if not is_throttled:
                    fired_count += 1
        if flooding:
            break  # Another query would only read more of the throttled plans.
    return fired_count


def fire_plan(plan_id: str) -> None:
    """Fires one plan's due times now, before its definition is replaced."""
    with reading() as tx:
        now = tx.now_us
        row = tx.row(
            "SELECT p.namespace_id, p.active_version, p.activated_at, p.next_fire_at, v.definition FROM orbit_plan p"
            " JOIN orbit_plan_version v ON v.plan_id = p.plan_id AND v.version = p.active_version"
            " WHERE p.plan_id = %s AND p.next_fire_at <= %s",
            [plan_id, now],
        )
    if row is None:
        return
    namespace_id, version, activated_at, next_fire_at, raw = row
    try:
        plan = _DuePlan(plan_id, namespace_id, version, activated_at, next_fire_at, stored_definition(raw), now)
        _fire(plan, seconds=TURN_SECONDS)
    except (OrbitError, BadSchedule) as error:  # The time stays due, and a broken version can still be replaced.
        _failing.failed(plan_id, error, plan_id=plan_id, namespace_id=namespace_id)


def fire_after_restore(plan: Plan, definition: PlanDefinition, *, until: int, restored_at: int) -> None:
    """Fires a restored plan's times up to `until`."""
    overdue = Plan.objects.filter(pk=plan.pk, active_version=plan.active_version, next_fire_at__lte=until)
    while (next_fire_at := overdue.values_list("next_fire_at", flat=True).first()) is not None:
        times = from_datetime(plan.activated_at), from_datetime(next_fire_at)
        due_plan = _DuePlan(plan.pk, plan.namespace_id, plan.active_version, *times, definition, until, restored_at)
        _fire(due_plan, seconds=TURN_SECONDS)


def _is_frequent(definition: str) -> bool:
    """Whether it fires more than once a minute. This runs for every skipped plan, so it avoids the full parser."""
    interval_ms = json.loads(definition)["schedule"].get("interval_ms")
    return bool(interval_ms) and int(interval_ms) < 60_000


def _next_due(excluded: Collection[str], limit: int, load: Load) -> tuple[int, Sequence[tuple[Any, ...]]]:
    """Returns the time and the due plans. A row's rank (`place`) is 1 for its application's most overdue plan."""
    exclusion = f" AND p.plan_id NOT IN ({dialect.placeholders(excluded)})" if excluded else ""
    with reading() as tx:
        if not tx.has_due("orbit_plan", "next_fire_at"):
            return tx.now_us, []
        now = tx.now_us
        rows = tx.rows(
            "SELECT place, application_id, p.plan_id, p.namespace_id, p.active_version, p.activated_at, p.next_fire_at,"
            " v.definition FROM (SELECT * FROM (SELECT n.application_id, p.plan_id, p.next_fire_at, ROW_NUMBER() OVER"
            " (PARTITION BY n.application_id ORDER BY p.next_fire_at, p.plan_id) AS place FROM orbit_plan p"
            f" JOIN orbit_namespace n ON n.namespace_id = p.namespace_id WHERE p.next_fire_at <= %s{exclusion}) due"
            f" ORDER BY place, next_fire_at, plan_id LIMIT {limit}) chosen"
            " JOIN orbit_plan p ON p.plan_id = chosen.plan_id"
            " JOIN orbit_plan_version v ON v.plan_id = p.plan_id AND v.version = p.active_version"
            " WHERE p.next_fire_at IS NOT NULL ORDER BY chosen.place, p.next_fire_at, p.plan_id",
            [now, *sorted(excluded)],
        )

    def firing_order(row: tuple[Any, ...]) -> tuple[int, bool, float]:
        rank, application_id, *_ = row
        # Within a rank, flooding applications come last, and the order is otherwise random. Servers that took the
        # applications in the same order would wait for each other at every plan.
        return rank, application_id in load.flooding, random.random()  # noqa: S311

    return now, sorted(rows, key=firing_order)


@dataclass(frozen=True, slots=True)
class _NotFired:
    at: int
    status: FiringStatus
    error: OrbitError | None = None


def _fire(plan: _DuePlan, *, seconds: float) -> None:
    """Submits a task for each of the plan's due times, and stores the next fire time.

    After `seconds`, the times that can be caught up later are left for the next call.
    """
    with reading() as tx:
        if tx.row("SELECT next_fire_at FROM orbit_plan WHERE plan_id = %s", [plan.plan_id]) != (plan.next_fire_at,):
            return  # another node has fired it; detecting that under the lock would cost two transactions
    timing = plan.definition.timing()
    due_times = due(timing, anchor=plan.activated_at, next_fire_at=plan.next_fire_at, now_us=plan.now_us)
    principal = operator_of(plan.namespace_id)
    # A time that is left for the next call becomes late, and the `misfire` rule may then drop it. Only CATCH_UP still
    # fires the newest `catch_up_limit` late times, so only that many can wait.
    deferrable = timing.catch_up_limit if timing.misfire is Misfire.CATCH_UP else 0
    end = time.monotonic() + seconds
    is_only_one = len(due_times.fire) == 1 and not due_times.missed
    not_fired: list[_NotFired] = []
    try:
        for number, at in enumerate(due_times.fire):
            can_wait = number > 0 and number >= len(due_times.fire) - deferrable
            if can_wait and time.monotonic() > end:
                due_times = replace(due_times, next_fire_at=at)
                break
            result = _fire_one(principal, plan, at, then=due_times if is_only_one else None)
            if isinstance(result, _NotFired):
                not_fired.append(result)
            elif result is not None and is_only_one:
                return  # The task's transaction has advanced the plan.
    except _Superseded:
        return
    crash_points.point("plan.fired")
    run_transaction(lambda tx: _advance(tx, plan, due_times, not_fired))


def _fire_one(principal: Principal, plan: _DuePlan, at: int, *, then: Due | None) -> TaskView | _NotFired | None:
    """Submits the task for one fire time. Returns the task, or why it was not fired, or None if it already existed.

    `then` is given if this is the plan's only due time. The task's transaction then also stores the next fire time.
    """
    request = plan.definition.task
    submission = Submission(
        key=f"{plan.plan_id}:{format_rfc3339(at)}",
        request=request,
        digest=digest(request, principal.policy),
        actor=SYSTEM,
        operation=Operation.PLAN_FIRE,
        plan_id=plan.plan_id,
        restored_at=plan.restored_at,
        if_held=IfHeld.REFUSE,
        before_insert=lambda tx, task: _record_fired(tx, plan, at, task, then),
    )
    try:
        return accept(principal, submission).task
    except _Overlapping, UniqueKeyHeld:
        return _NotFired(at, FiringStatus.SKIPPED)
    except Unavailable:
        raise  # Nothing is recorded, so the next pass tries again with the same idempotency key.
    except IdempotencyConflict:
        return None  # This time already has a task, from the version that was active until a moment ago.
    except IntegrityError as error:
        # Another node fired this instant while we waited for the plan.
        if not violated(error, "plan_firing_unique"):
            raise
    except OrbitError as error:
        return _NotFired(at, FiringStatus.REFUSED, error)
    return None


def _record_fired(tx: Tx, plan: _DuePlan, at: int, task: TaskView, then: Due | None) -> None:
    """Records a firing in the transaction that inserts its task, or raises if the task must not be created."""
    version, next_fire_at = _lock(tx, plan.plan_id)
    is_still_due = next_fire_at is not None and next_fire_at <= at
    if version != plan.version or not is_still_due:
        raise _Superseded
    if plan.definition.overlap == Overlap.SKIP and unfinished_task(tx, plan.plan_id) is not None:
        raise _Overlapping
    _insert_fired(tx, plan.plan_id, plan.version, at, task)
    if then is not None and next_fire_at == plan.next_fire_at:
        _set_next(tx, plan, then, missed=0)


def _lock(tx: Tx, plan_id: str) -> tuple[int | None, int | None]:
    """Locks the plan, and returns its active version and next fire time. It uses raw SQL, as every firing runs it."""
    sql = f"SELECT active_version, next_fire_at FROM orbit_plan WHERE plan_id = %s{tx.dialect.for_update()}"
    return tx.row(sql, [plan_id]) or (None, None)


def _insert_fired(tx: Tx, plan_id: str, version: int, at: int, task: TaskView) -> None:
    columns = ("plan_id", "version", "fire_time", "status", "task_id", "created_at")
    row = (plan_id, version, at, FiringStatus.ACCEPTED.value, task.task_id, tx.now_us)
    latest = "UPDATE orbit_plan SET last_fired_at = %s WHERE plan_id = %s AND COALESCE(last_fired_at, 0) < %s"
    tx.script([insert_statement("orbit_plan_firing", columns, [row]), (latest, [at, plan_id, at])])
    tx.after_commit(lambda: telemetry.plan_fired({FiringStatus.ACCEPTED.value: 1}))


def _advance(tx: Tx, plan: _DuePlan, due_times: Due, not_fired: Sequence[_NotFired]) -> None:
    """Records the times that created no task, and stores the next fire time, unless the plan has changed."""
    if _lock(tx, plan.plan_id) != (plan.version, plan.next_fire_at):
        return
    to_record = [_NotFired(at, FiringStatus.MISSED) for at in due_times.missed[-MISSED_ROWS_MAX:]] + list(not_fired)
    counts = Counter({FiringStatus.MISSED: max(0, len(due_times.missed) - MISSED_ROWS_MAX)})
    for status in {firing.status for firing in to_record}:
        counts[status] += _record_not_fired(tx, plan, [firing for firing in to_record if firing.status is status])
    _set_next(tx, plan, due_times, missed=counts[FiringStatus.MISSED])
    tx.after_commit(lambda: telemetry.plan_fired({status.value: count for status, count in counts.items()}))


def _set_next(tx: Tx, plan: _DuePlan, due_times: Due, *, missed: int) -> None:
    tx.execute(
        "UPDATE orbit_plan SET next_fire_at = %s, missed = missed + %s, updated_at = %s WHERE plan_id = %s",
        [due_times.next_fire_at, missed, tx.now_us, plan.plan_id],
    )


def _record_not_fired(tx: Tx, plan: _DuePlan, firings: Sequence[_NotFired]) -> int:
    """Returns the number of new records. An existing firing (accepted before a crash, or triggered) is kept."""
    columns = ("plan_id", "version", "fire_time", "status", "error", "created_at")
    rows = []
    for firing in firings:
        error = None if firing.error is None else json.dumps(firing.error.as_json(), ensure_ascii=False)
        rows.append((plan.plan_id, plan.version, firing.at, firing.status.value, error, tx.now_us))
    return tx.execute(*tx.dialect.insert_ignore(insert_statement("orbit_plan_firing", columns, rows)))


def trigger(
    principal: Principal, plan_id: str, *, key: str, traceparent: str | None = None, actor: Actor | None = None
) -> Accepted:
    """Fires the active version, even if the plan is paused or has an unfinished task. A unique key still applies.

    A repeated request returns the same receipt, even if the active version has changed.
    """
    for _ in range(_TRIES_MAX):
        plan, definition = find_active(principal, plan_id)
        submission = Submission(
            key=key,
            request=definition.task,
            digest=hashlib.sha256(b"orbit trigger 1\n" + plan_id.encode()).digest(),
            actor=actor,
            operation=Operation.PLAN_TRIGGER,
            action=Action.PLANS_MANAGE,
            plan_id=plan_id,
            traceparent=traceparent,
            before_insert=partial(_record_triggered, plan, actor or principal.actor),
        )
        try:
            return accept(principal, submission)
        except _Superseded:
            continue
    raise Unavailable()


def _record_triggered(plan: Plan, actor: Actor, tx: Tx, task: TaskView) -> None:
    current = Plan.objects.select_for_update().get(pk=plan.plan_id)
    require_not_deleted(current)
    if current.active_version != plan.active_version:
        raise _Superseded
    at = task.created_at
    # A plan has one firing per instant: if this microsecond is taken, use the next.
    while PlanFiring.objects.filter(plan=plan, fire_time=to_datetime(at)).exists():
        at += 1
    _insert_fired(tx, plan.plan_id, plan.active_version, at, task)
    # The submission's own entry is about the task, so a search for the plan would not find it.
    data = {"task_id": task.task_id}
    audit.write(tx, actor, "plan.triggered", "plan", plan.plan_id, namespace_id=plan.namespace_id, data=data)
