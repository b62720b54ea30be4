"""Finds and deletes the rows that expire by their age, or by the end of one task, or by both.

The table in `registry.py` has each kind's rule, and `kind.py` defines `find` and `delete`. A row of `Burst` (a debounce
group) or `UniqueKey` names the newest task with its key. A *merge* records the calls that share one task. A *span* is
the time that one row of throughput covers, as (length, beginning).

The audit entries of submissions can be deleted before the rest of the audit log, but they lie among entries that stay
much longer. So a stored position marks how far the log has been searched, and no entry is read twice. An entry whose
task is still unfinished at that time stays as long as the rest of the log.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final

from django.conf import settings
from django.db.models import Exists, OuterRef, Q

from tasks_app import ids
from tasks_app.contract.idempotency_keys import repeating_task_of
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.domain.merging.stopping_tasks import with_key_of_stopping_task
from tasks_app.domain.reports import throughput
from tasks_app.domain.retention import kind
from tasks_app.domain.retention.kind import BEFORE_ALL_IDS, Found, Kind, Row, Scan, assumed_now, cutoff_of
from tasks_app.instants import US_PER_MS, US_PER_SECOND, from_datetime
from tasks_app.models import (
    ActorKind,
    AuditPosition,
    Burst,
    Operation,
    Plan,
    PlanFiring,
    PlanVersion,
    RunTally,
    Task,
    Throughput,
    UniqueKey,
)
from tasks_app.states import REPLAYABLE

# Submissions from the admin site and from commands are left out, and kept like other actions of people.
SUBMISSION_ACTORS: Final = (ActorKind.CREDENTIAL, ActorKind.SYSTEM)
SUBMISSION_ACTIONS: Final = (Operation.TASK_SUBMIT, Operation.PLAN_FIRE, "task.superseded")


def expiring_by_age(
    name: str, table: str, id_column: str, days: Callable[[], int], *, where: str = kind.ANY_ROW
) -> Kind:
    def find(tx: Tx, after: str, cutoff: int, size: int) -> Found:
        matches = f"CASE WHEN {where} THEN 1 ELSE 0 END"
        rows, continue_after = kind.oldest_rows(tx, table, id_column, matches, after, cutoff, size)
        return Found([row_id for row_id, is_match in rows if is_match], continue_after)

    return Kind(name, days, find, deleting_from(table, id_column, where), Scan.FROM_LAST_ROUND)


def expiring_by_age_after_task(name: str, table: str, id_column: str, days: Callable[[], int]) -> Kind:

    def find(tx: Tx, after: str, cutoff: int, size: int) -> Found:
        rows, continue_after = kind.oldest_rows(tx, table, id_column, "task_id", after, cutoff, size)
        # The time is derived from the cutoff, and not read from the clock, because the cutoff may be yesterday's.
        return Found(kind.of_ended_tasks(rows, as_of=assumed_now(cutoff, days())), continue_after)

    return Kind(name, days, find, deleting_from(table, id_column), Scan.FROM_LAST_ROUND)


def find_schedule_positions(tx: Tx, after: str, cutoff: int, size: int) -> Found:
    """Finds the old rows that keep the order of an outbox's changes to a schedule.

    The IDs are hashes, so all rows are read.
    """
    select = "SELECT schedule_id, updated_at FROM orbit_schedule_position WHERE schedule_id > %s ORDER BY schedule_id"
    rows = tx.rows(f"{select} LIMIT {size}", [after])
    return Found([row_id for row_id, updated_at in rows if updated_at < cutoff], kind.last_id_if_full(rows, size))


def delete_schedule_positions(tx: Tx, row_ids: Sequence[str], cutoff: int) -> int:
    return kind.delete_rows(tx, "orbit_schedule_position", "schedule_id", row_ids, f"updated_at < {cutoff:d}")


def deleting_from(table: str, id_column: str, where: str = kind.ANY_ROW) -> Callable[[Tx, Sequence[Any], int], int]:
    return lambda tx, row_ids, cutoff: kind.delete_rows(tx, table, id_column, row_ids, where)


def expiring_with_newest_task(name: str, model: type[Burst | UniqueKey], table: str, id_column: str) -> Kind:
    """Defines a kind of row that names the newest task of a debounce key or unique key, until that task has ended."""
    # A debounce group stays while its task can be replayed, because a bulk replay takes only a group's newest task.
    kept_states = sorted(REPLAYABLE) if model is Burst else []

    def find(tx: Tx, after: str, cutoff: int, size: int) -> Found:
        # The IDs are hashes, so the whole table is read.
        sql = f"SELECT {id_column}, task_id FROM {table} WHERE {id_column} > %s ORDER BY {id_column} LIMIT {size}"
        rows = tx.rows(sql, [after])
        return Found(_of_tasks_ended_before(rows, cutoff, kept_states), kind.last_id_if_full(rows, size))

    def delete(tx: Tx, row_ids: Sequence[str], cutoff: int) -> int:
        # The rows are checked again under their locks, because a submit may have reused one for a new task.
        rows = list(with_ids(model, row_ids).select_for_update(skip_locked=True).values_list("pk", "task_id"))
        # A row stays while an earlier task with its key is unfinished, because the next task must wait for it.
        task_ids = [task_id for _, task_id in rows if task_id is not None]
        needed = _following_unfinished_task(task_ids) if model is Burst else with_key_of_stopping_task(tx, task_ids)
        unneeded_rows = [(row_id, task_id) for row_id, task_id in rows if task_id not in needed]
        expired_ids = _of_tasks_ended_before(unneeded_rows, cutoff, kept_states)
        return kind.delete_rows(tx, table, id_column, expired_ids) if expired_ids else 0

    return Kind(name, lambda: 0, find, delete)  # The period is 0 days, so `cutoff` is the present.


def _following_unfinished_task(task_ids: Sequence[str]) -> set[str]:
    """Returns the debounced tasks that never started, and whose predecessor (`follows_id`) has not ended."""
    followers = with_ids(Task, task_ids).filter(attempts=0, follows_id__isnull=False)
    earlier_ids = dict(followers.values_list("pk", "follows_id"))
    unfinished = set(with_ids(Task, earlier_ids.values()).filter(finished_at=None).values_list("pk", flat=True))
    return {task_id for task_id, earlier_id in earlier_ids.items() if earlier_id in unfinished}


def _of_tasks_ended_before(rows: Sequence[Row], cutoff: int, kept_states: Sequence[str]) -> list[str]:
    """Takes (row ID, task ID) pairs. Returns the rows whose task is gone, or ended in time and not in `kept_states`."""
    tasks = with_ids(Task, [task_id for _, task_id in rows if task_id is not None])
    kept = set(tasks.filter(~Q(finished_at__lt=cutoff) | Q(state__in=kept_states)).values_list("pk", flat=True))
    return [row_id for row_id, task_id in rows if task_id not in kept]


def find_firings(tx: Tx, after: int, cutoff: int, size: int) -> Found:
    rows = PlanFiring.objects.filter(id__gt=after).order_by("id").values_list("id", "task_id", "created_at")[:size]
    old = [(firing_id, task_id) for firing_id, task_id, created_at in rows if from_datetime(created_at) < cutoff]
    now_us = assumed_now(cutoff, settings.ORBIT.retain_tasks_days)
    return Found(kind.of_ended_tasks(old, as_of=now_us), kind.last_id_if_full(old, size))


def find_joined_calls(tx: Tx, after: str, cutoff: int, size: int) -> Found:
    """Finds the old records of calls that joined a task by its unique key, if that task has been deleted."""
    rows, continue_after = kind.oldest_rows(tx, "orbit_joined_call", "call_id", "task_id", after, cutoff, size)
    existing = set(with_ids(Task, {task_id for _, task_id in rows}).values_list("pk", flat=True))
    return Found([call_id for call_id, task_id in rows if task_id not in existing], continue_after)


def expiring_with_shared_task(name: str, table: str, id_column: str) -> Kind:
    """Defines a kind of row that belongs to a merge. It is deleted a day after the merge's task has ended."""

    def find(tx: Tx, after: str, cutoff: int, size: int) -> Found:
        # A debounced call cancels the merge's task and puts another in its place, so one statement must read both rows.
        is_needed = (
            "(SELECT COUNT(*) FROM orbit_merge m JOIN orbit_task t ON t.task_id = m.task_id"
            f" WHERE m.merge_id = {table}.merge_id AND (t.finished_at IS NULL OR t.finished_at >= {cutoff:d}))"
        )
        rows, continue_after = kind.oldest_rows(tx, table, id_column, is_needed, after, cutoff, size)
        return Found([row_id for row_id, needed in rows if not needed], continue_after)

    return Kind(name, lambda: 1, find, deleting_from(table, id_column), Scan.FROM_LAST_ROUND)


def find_deleted_plans(tx: Tx, after: str, cutoff: int, size: int) -> Found:
    """Finds the deleted plans that have no firings left. A firing stays while its task is unfinished."""
    has_firings = Exists(PlanFiring.objects.filter(plan_id=OuterRef("pk")))
    expired = Plan.objects.filter(~has_firings, pk__gt=after, deleted_at__lt=cutoff).order_by("pk")
    plan_ids = list(expired.values_list("pk", flat=True)[:size])
    continue_after = plan_ids[-1] if len(plan_ids) == size else None
    return Found(plan_ids, continue_after)


def delete_plans(tx: Tx, plan_ids: Sequence[str], cutoff: int) -> int:
    locked = list(with_ids(Plan, plan_ids).select_for_update(skip_locked=True).values_list("pk", flat=True))
    PlanVersion.objects.filter(plan_id__in=locked).delete()
    return Plan.objects.filter(pk__in=locked).delete()[0]


def find_old_throughput(tx: Tx, after: Any, cutoff: int, size: int) -> Found:
    now_us = assumed_now(cutoff, throughput.KEPT_DAYS)
    expired: list[Row] = []
    for span_seconds, kept_seconds in throughput.KEPT_SECONDS.items():
        old = Throughput.objects.filter(span_seconds=span_seconds, began_at__lt=now_us - kept_seconds * US_PER_SECOND)
        beginnings = old.order_by("began_at").values_list("began_at", flat=True).distinct()[:size]
        expired += [(span_seconds, began_at) for began_at in beginnings]
    return Found(expired[:size], continue_after=None)


def delete_throughput(tx: Tx, spans: Sequence[Row], cutoff: int) -> int:
    for span, at in spans:
        # `RunTally` may have older spans that are gone from `Throughput`, so those are deleted too.
        RunTally.objects.filter(span_seconds=span, began_at__lte=at).delete()
    return sum(Throughput.objects.filter(span_seconds=span, began_at=at).delete()[0] for span, at in spans)


def find_receipts(tx: Tx, after: str, cutoff: int, size: int) -> Found:
    """Finds the old idempotency records of ended tasks, except those whose keys a workflow or a parent may repeat.

    Such a key contains the ID of the calling task, which exists for as long as it or its replay can run.
    """
    columns = "task_id, idempotency_key"
    rows, continue_after = kind.oldest_rows(tx, "orbit_idempotency_record", "record_id", columns, after, cutoff, size)
    caller_by_record = {record_id: repeating_task_of(key) for record_id, _, key in rows}
    caller_ids = {task_id for task_id in caller_by_record.values() if task_id is not None}
    existing = set(with_ids(Task, caller_ids).values_list("pk", flat=True)) if caller_ids else set()
    unneeded = [(record_id, task_id) for record_id, task_id, _ in rows if caller_by_record[record_id] not in existing]
    now_us = assumed_now(cutoff, settings.ORBIT.retain_receipts_days)
    return Found(kind.of_ended_tasks(unneeded, as_of=now_us), continue_after)


def find_submissions(tx: Tx, after: str, cutoff: int, size: int) -> Found:
    after = after or _stored_audit_position()
    columns = "object_id, actor_kind, action"
    rows, _ = kind.oldest_rows(tx, "orbit_audit_entry", "audit_id", columns, after, cutoff, size)
    submissions = [
        (audit_id, task_id)
        for audit_id, task_id, actor_kind, action in rows
        if actor_kind in SUBMISSION_ACTORS and action in SUBMISSION_ACTIONS
    ]
    # Even a read that reached the cutoff returns its last ID, so that the ID is passed to `save_audit_position`.
    continue_after = rows[-1][0] if rows else None
    return Found(kind.of_ended_tasks(submissions), continue_after)


def submissions_audited_from() -> int:
    """Returns the time after which every submission has its audit entry, even if the period used to be shorter."""
    position = _stored_audit_position()
    searched_until = ids.time_of(position) + US_PER_MS if position else 0
    return max(searched_until, cutoff_of(settings.ORBIT.retain_submission_audit_days))


def _stored_audit_position() -> str:
    return AuditPosition.objects.values_list("audit_id", flat=True).first() or BEFORE_ALL_IDS


def save_audit_position(audit_id: str) -> None:
    """The position never moves back, because another server may be further ahead."""

    def save(tx: Tx) -> None:
        # If the update changes nothing, the only row is either missing, or further ahead and the insert is ignored.
        if not AuditPosition.objects.filter(position_id=1, audit_id__lt=audit_id).update(audit_id=audit_id):
            AuditPosition.objects.bulk_create([AuditPosition(position_id=1, audit_id=audit_id)], ignore_conflicts=True)

    run_transaction(save)
