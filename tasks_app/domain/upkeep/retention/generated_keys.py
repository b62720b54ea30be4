"""Deletes the records of generated idempotency keys."""

from collections.abc import Collection, Sequence
from typing import Final

from django.conf import settings

from tasks_app import ids
from tasks_app.databases import dialect
from tasks_app.databases.index_hints import using_index, with_ids
from tasks_app.databases.transactions import Tx, database_now_us, run_idempotent_transaction
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.domain.upkeep.retention import (
    queries,
    short_history,
)
from tasks_app.domain.upkeep.retention.kind import Found
from tasks_app.instants import US_PER_MS
from tasks_app.limits import MS_PER_DAY
from tasks_app.models import IdempotencyRecord, Operation, Task
from tasks_app.observability import telemetry
from tasks_app.shared.generated_keys import is_direct_key, is_outbox_key
from tasks_app.shared.outbox.pruning import Release

GENERATED_KEYS: Final = "generated keys"  # the name of their kind in retention


def find_generated_keys(tx: Tx, after: str, cutoff: int, size: int) -> Found:
    """Finds the idempotency records of generated keys whose tasks have been deleted.

    Those of outbox entries stay until their relay calls `release`.
    """
    if (days := short_history.generated_key_days()) is None:
        return Found([], None)
    # A missing task with an ID above `first` must have succeeded, because other tasks of that age are still kept.
    first, columns = _oldest_id_within_tasks_period(days), "idempotency_key, task_id"
    rows, last = queries.oldest_rows(
        tx, "orbit_idempotency_record", "record_id", columns, max(after, first), cutoff, size
    )
    generated = {record_id: task_id for record_id, key, task_id in rows if task_id and is_direct_key(key)}
    deleted = _deleted_tasks(generated.values(), above=first)
    expired = [record_id for record_id, task_id in generated.items() if task_id in deleted]
    return Found(expired, last, is_final=len(expired) == len(generated))


def _oldest_id_within_tasks_period(period: int) -> str:
    """Returns the ID above which a deleted task must have succeeded. `period` is that of succeeded tasks, in days.

    IDs begin with their time of creation, and a task above this ID is too young for `ORBIT_RETAIN_TASKS` to delete it.
    If that period is no longer than `period`, the result is "", which is below every ID.
    """
    longer = settings.ORBIT.retain_tasks_days
    return ids.id_floor(max(0, database_now_us() - longer * MS_PER_DAY * US_PER_MS)) if period < longer else ""


def _deleted_tasks(task_ids: Collection[str], *, above: str) -> set[str]:
    """Returns those IDs greater than `above` whose tasks no longer exist."""
    recent = {task_id for task_id in task_ids if task_id > above}
    return recent - set(with_ids(Task, recent).values_list("pk", flat=True))


def release(principal: Principal, keys: Sequence[str]) -> Release:
    """Tells a relay which of its sent entries it may delete: those of `keys` whose succeeded tasks have been deleted.

    The idempotency records of the generated keys among them are deleted now. A key without a record is not returned: a
    restore may have lost its task, and `orbit_recover` then needs the entry.
    """
    period = short_history.succeeded_days()
    if period is None or not keys:
        return Release(period, [])
    named = IdempotencyRecord.objects.filter(
        namespace_id=principal.namespace_id, operation=Operation.TASK_SUBMIT, idempotency_key__in=keys
    )
    found = using_index(named, "idempotency_key_unique")
    records = [record for record in found if principal.in_scope(record.queue_id or "")]
    deleted = _deleted_tasks([record.task_id or "" for record in records], above=_oldest_id_within_tasks_period(period))
    released = [record for record in records if record.task_id in deleted]
    generated = sorted(record.pk for record in released if is_outbox_key(record.idempotency_key))

    def delete_keys(tx: Tx) -> int:
        short_history.note_deleted(max(deleted))
        where = f"record_id IN ({dialect.placeholders(generated)})"
        return tx.execute(f"DELETE FROM orbit_idempotency_record WHERE {where}", generated)

    if generated and short_history.generated_key_days() is not None:
        telemetry.PRUNED.labels(kind=GENERATED_KEYS).inc(run_idempotent_transaction(delete_keys))
    return Release(period, [record.idempotency_key for record in released])
