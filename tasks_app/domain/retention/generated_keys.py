"""Deletes the records of generated idempotency keys early, once their succeeded tasks have been deleted.

An idempotency record normally outlasts its task, in case the caller repeats its key. But no later call will use a key
that the SDK generated, so its record can go with the task:

- A *direct* key came straight to Orbit, without an outbox. Retention finds its record with `find_generated_keys`.
- An *outbox* key belongs to an entry, which a relay may send again weeks later. So its record stays until the relay
  calls `release`, which it does only for entries that it has finished sending.
"""

from collections.abc import Collection, Sequence
from typing import Final

from django.conf import settings

from tasks_app import ids
from tasks_app.contract.idempotency_keys import is_direct_key, is_outbox_key
from tasks_app.contract.outbox.pruning import Release
from tasks_app.databases import dialect
from tasks_app.databases.index_hints import using_index, with_ids
from tasks_app.databases.transactions import Tx, run_idempotent_transaction
from tasks_app.domain.retention import kind, succeeded_tasks
from tasks_app.domain.retention.kind import BEFORE_ALL_IDS, Found, cutoff_of
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.models import IdempotencyRecord, Operation, Task
from tasks_app.observability import telemetry

GENERATED_KEYS: Final = "generated keys"


def find_generated_keys(tx: Tx, after: str, cutoff: int, size: int) -> Found:
    days = succeeded_tasks.generated_key_days()
    if days is None:
        return Found([], continue_after=None)
    floor_id = _floor_of_early_deletions(days)
    rows, continue_after = kind.oldest_rows(
        tx, "orbit_idempotency_record", "record_id", "idempotency_key, task_id", max(after, floor_id), cutoff, size
    )
    task_by_record = {record_id: task_id for record_id, key, task_id in rows if task_id and is_direct_key(key)}
    deleted_task_ids = _deleted_tasks(task_by_record.values(), above=floor_id)
    expired_ids = [record_id for record_id, task_id in task_by_record.items() if task_id in deleted_task_ids]
    return Found(expired_ids, continue_after, needs_revisit=len(expired_ids) < len(task_by_record))


def release(principal: Principal, keys: Sequence[str]) -> Release:
    """Returns the keys of a relay's sent entries whose tasks were deleted early, and deletes their records.

    The relay then deletes those entries. A key without a record is left out: a restore may have lost its task, and
    `orbit_recover` then needs the entry.
    """
    days = succeeded_tasks.succeeded_days()
    if days is None or not keys:
        return Release(days, [])
    records = _records_visible_to(principal, keys)
    deleted_task_ids = _deleted_tasks(
        [record.task_id or "" for record in records], above=_floor_of_early_deletions(days)
    )
    released_records = [record for record in records if record.task_id in deleted_task_ids]
    generated_ids = sorted(record.pk for record in released_records if is_outbox_key(record.idempotency_key))

    def delete_records(tx: Tx) -> int:
        # After a restore, this tells recovery that retention has deleted the tasks up to this ID. They were not lost.
        succeeded_tasks.note_deleted(max(deleted_task_ids))
        where = f"record_id IN ({dialect.placeholders(generated_ids)})"
        return tx.execute(f"DELETE FROM orbit_idempotency_record WHERE {where}", generated_ids)

    if generated_ids and succeeded_tasks.generated_key_days() is not None:
        telemetry.PRUNED.labels(kind=GENERATED_KEYS).inc(run_idempotent_transaction(delete_records))
    return Release(days, [record.idempotency_key for record in released_records])


def _records_visible_to(principal: Principal, keys: Sequence[str]) -> list[IdempotencyRecord]:
    with_keys = IdempotencyRecord.objects.filter(
        namespace_id=principal.namespace_id, operation=Operation.TASK_SUBMIT, idempotency_key__in=keys
    )
    records = using_index(with_keys, "idempotency_key_unique")
    return [record for record in records if principal.in_scope(record.queue_id or "")]


def _floor_of_early_deletions(succeeded_days: int) -> str:
    """Returns the ID above which a missing task counts as deleted early. An older one may have failed."""
    tasks_days = settings.ORBIT.retain_tasks_days
    if succeeded_days >= tasks_days:
        return BEFORE_ALL_IDS
    return ids.id_floor(max(0, cutoff_of(tasks_days)))


def _deleted_tasks(task_ids: Collection[str], *, above: str) -> set[str]:
    recent = {task_id for task_id in task_ids if task_id > above}
    return recent - set(with_ids(Task, recent).values_list("pk", flat=True))
