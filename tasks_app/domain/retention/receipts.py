"""Finds the idempotency records that are older than `ORBIT_RETAIN_RECEIPTS`, and that no task can need again."""

from django.conf import settings

from tasks_app.contract.generated_keys import repeating_task_of
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx
from tasks_app.domain.retention import queries
from tasks_app.domain.retention.kind import Found, assumed_now
from tasks_app.models import Task


def find(tx: Tx, after: str, cutoff: int, size: int) -> Found:
    """Finds the old records of ended tasks, except those whose keys a workflow or a parent may repeat.

    Such a key names the task that first used it. That task is kept for as long as it or a replay of it can run.
    """
    columns = "task_id, idempotency_key"
    rows, continue_after = queries.oldest_rows(
        tx, "orbit_idempotency_record", "record_id", columns, after, cutoff, size
    )
    caller_by_record = {record_id: repeating_task_of(key) for record_id, _, key in rows}
    caller_ids = {task_id for task_id in caller_by_record.values() if task_id is not None}
    existing = set(with_ids(Task, caller_ids).values_list("pk", flat=True)) if caller_ids else set()
    unneeded = [(record_id, task_id) for record_id, task_id, _ in rows if caller_by_record[record_id] not in existing]
    now_us = assumed_now(cutoff, settings.ORBIT.retain_receipts_days)
    return Found(queries.of_ended_tasks(unneeded, as_of=now_us), continue_after)
