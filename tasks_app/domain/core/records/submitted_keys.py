"""Finds the idempotency keys with which tasks were submitted."""

from collections.abc import Iterable, Sequence
from typing import Any, Final

from django.db.models import Q

from tasks_app.models import IdempotencyRecord, JoinedCall, Operation

# No index maps a task to its idempotency record. But both IDs start with a timestamp in milliseconds and are
# created together, so a short range of primary keys contains the record. Usually, the timestamps are almost equal.
# `ids.new_id` can move one of them by up to a second when transactions overlap.
_USUAL_GAP_MS: Final = 2
LARGEST_GAP_MS: Final = 2_000
_TIMESTAMP_DIGITS: Final = 12


def idempotency_keys(task_ids: Sequence[str]) -> dict[str, str]:
    """Maps task IDs to the keys they were submitted with. Replays and the tasks of plans have no entry."""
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
