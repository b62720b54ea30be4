"""Derives a task's reference from its idempotency key, and finds tasks by reference and keys by task.

Replays and the tasks of plans have no reference. A submit can *join* the unfinished task that has its unique key. Its
reference then leads to that task.
"""

import hashlib
from collections.abc import Iterable, Sequence
from typing import Any, Final

from django.db.models import Q

from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import reading
from tasks_app.models import IdempotencyRecord, JoinedCall, Operation

# No index maps a task to its idempotency record. But both IDs start with a timestamp in milliseconds and are
# created together, so a short range of primary keys contains the record. Usually, the timestamps are almost equal.
# `ids.new_id` can move one of them by up to a second when transactions overlap.
_USUAL_GAP_MS: Final = 2
LARGEST_GAP_MS: Final = 2_000
_TIMESTAMP_DIGITS: Final = 12


def reference_of(key: str) -> str:
    return hashlib.sha256(key.encode()).hexdigest()[:32]


def newest_task_query(namespace_id: str, reference: str | None) -> Query:
    """Selects the newest task with this reference. A key can be used again once its record is pruned."""
    return (
        "SELECT MAX(named.task_id) FROM ("
        "SELECT r.task_id FROM orbit_task r WHERE r.reference = %s AND r.namespace_id = %s UNION ALL"
        " SELECT j.task_id FROM orbit_joined_call j WHERE j.reference = %s AND j.namespace_id = %s) named",
        [reference, namespace_id] * 2,
    )


def resolve(namespace_id: str, reference: str) -> str | None:
    """Returns the ID of the newest task with this reference. The caller must check the queue scope."""
    with reading() as tx:
        task_id: str | None = tx.rows(*newest_task_query(namespace_id, reference))[0][0]
    return task_id


def idempotency_keys(task_ids: Sequence[str]) -> dict[str, str]:
    """Returns the key with which each task was submitted, by task ID. Replays and the tasks of plans are left out."""
    keys: dict[str, str] = {}
    missing = set(task_ids)
    for gap_ms in (_USUAL_GAP_MS, LARGEST_GAP_MS):
        if not missing:
            break
        near = _near(missing, gap_ms)
        # A joined call's record names a task that it did not create. It has the same ID as its `JoinedCall`.
        joined = JoinedCall.objects.filter(near).values("pk")
        records = IdempotencyRecord.objects.filter(near, task_id__in=sorted(missing)).exclude(pk__in=joined)
        for task_id, operation, key in records.values_list("task_id", "operation", "idempotency_key"):
            # A signal's record names the task that received it. Any other record is the one that created the task.
            if task_id is not None and operation != Operation.TASK_SIGNAL:
                missing.discard(task_id)
                if operation == Operation.TASK_SUBMIT:
                    keys[task_id] = key
    return keys


def _near(task_ids: Iterable[str], gap_ms: int) -> Q:
    """Matches the rows whose IDs were created within `gap_ms` of one of these tasks."""
    ranges: list[list[int]] = []
    for at_ms in sorted(map(timestamp_ms, task_ids)):
        if ranges and at_ms - gap_ms <= ranges[-1][1]:
            ranges[-1][1] = at_ms + gap_ms
        else:
            ranges.append([at_ms - gap_ms, at_ms + gap_ms])
    bounds: list[Any] = [("pk__range", (id_prefix(low), id_prefix(high + 1))) for low, high in ranges]
    return Q(*bounds, _connector=Q.OR)


def timestamp_ms(row_id: str) -> int:
    return int(row_id[:_TIMESTAMP_DIGITS], 16)


def id_prefix(at_ms: int) -> str:
    representable = min(max(at_ms, 0), 16**_TIMESTAMP_DIGITS - 1)
    return f"{representable:0{_TIMESTAMP_DIGITS}x}"
