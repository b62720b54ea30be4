"""Reads the first READY tasks from the claim index, without locks (docs/internals/decisions/claim-index.md).

The index groups tasks by queue, lane and handler, and keeps each group in claim order. A "seek" reads the start of one
group. A "range" is all the groups of one queue and lane. `candidates.py` merges the rows.

A READY task is claimable in two lanes: OPEN (it has no resource key) and KEYED (its key has a free permit). Within a
group, `tier` sorts first. It is below 0 for urgent tasks (see `Candidate`).
"""

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Sequence
from itertools import product
from typing import Any, NamedTuple

from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import Tx
from tasks_app.domain.tasks.claims import fronts
from tasks_app.domain.tasks.claims.values import Candidate
from tasks_app.rules.attempt_items import Claimant
from tasks_app.states import Lane

_DIRECT_SEEKS_MAX = 4  # with more index seeks than this, a claim first finds out which of them have rows

Ranges = dict[tuple[str, int], Sequence[int]]  # queue, lane -> the handlers that may have work there, sorted


class Seek(NamedTuple):
    queue_id: str
    lane: int
    handler_ref: int


def ranges_of(claimant: Claimant, queue_ids: Sequence[str]) -> Ranges:
    """Returns the ranges of these queues that the session can serve, each with all of its handlers."""
    lanes = (Lane.OPEN.value, Lane.KEYED.value) if claimant.resource_keys else (Lane.OPEN.value,)
    refs = sorted(claimant.handler_refs)
    return {(queue_id, lane): refs for queue_id in queue_ids for lane in lanes if refs}


def without(ranges: Ranges, handler_refs: Collection[int]) -> Ranges:
    """Removes handlers. A range that becomes empty stays, so that the ranges still match their `bounds_queries`."""
    if not handler_refs:
        return ranges
    return {queue_lane: [ref for ref in refs if ref not in handler_refs] for queue_lane, refs in ranges.items()}


def direct_seeks(tx: Tx, ranges: Ranges) -> list[Seek] | None:
    """Returns the seeks to read, or None if it is cheaper to find the `seeks_with_work` first."""
    if (known := fronts.current()) is not None:
        known.place_announced(tx, {queue_id for queue_id, _ in ranges})
        return [seek for seek in _all_seeks(ranges) if known.of(*seek)]
    return _all_seeks(ranges) if sum(map(len, ranges.values())) <= _DIRECT_SEEKS_MAX else None


def _all_seeks(ranges: Ranges) -> list[Seek]:
    """Returns a seek for every handler in every range."""
    return [Seek(queue_id, lane, ref) for (queue_id, lane), handler_refs in ranges.items() for ref in handler_refs]


def rows_query(
    tx: Tx, seeks: Sequence[Seek], wanted: int, urgent_left: int, tried: int, *, keyless: bool = False
) -> Query:
    """Selects the first rows of each seek: `wanted` rows, plus as many as were already tried.

    With `keyless`, it selects only tasks without a fairness key.
    """
    index = tx.dialect.force_index("task_of_fairness_key" if keyless else "task_to_claim")
    key_order = tx.dialect.null_order("fairness_key") if keyless else ""
    select = (
        f"SELECT tier, dispatch_at, available_at, task_id, queue_id, handler_ref FROM orbit_task{index}"
        f" WHERE queue_id = %s AND state = 'READY'{' AND fairness_key IS NULL' if keyless else ''}"
        " AND lane = %s AND handler_ref = %s{start}{urgency}"
        f" ORDER BY {key_order}tier, dispatch_at, available_at, task_id LIMIT %s"
    )
    selects: list[str] = []
    params: list[Any] = []
    for seek in seeks:
        for start, (urgency, limit) in product(_starts(seek), urgency_limits(wanted, urgent_left)):
            selects.append(select.format(start=start, urgency=urgency))
            params += [*seek, limit + tried]
    return tx.dialect.union_all(selects) if len(selects) > 1 else selects[0], params


def _starts(seek: Seek) -> list[str]:
    """Returns a condition for each part of the seek's group that must be read."""
    known = fronts.current()
    if known is None:
        return [""]
    return [f" AND tier = {tier} AND dispatch_at >= {at}" for tier, at in known.of(*seek).items()] or [" AND FALSE"]


def candidates_of(rows: Sequence[tuple[Any, ...]], paused_handlers: Collection[int] = ()) -> list[Candidate]:
    """Returns the rows of `rows_query` in claim order, except those of paused handlers."""
    return sorted(Candidate._make(columns) for *columns, handler_ref in rows if handler_ref not in paused_handlers)


def urgency_limits(wanted: int, urgent_left: int) -> list[tuple[str, int]]:
    """Returns the reads of one seek, each as a condition on `tier` and the number of tasks that it must find.

    With few urgent slots left, urgent and normal work are read separately: one must not hide the other.
    """
    reads = [("", wanted)] if urgent_left >= wanted else [(" AND tier < 0", urgent_left), (" AND tier >= 0", wanted)]
    return [(urgency, limit) for urgency, limit in reads if limit > 0]


def bounds_queries(tx: Tx, ranges: Ranges) -> list[Query]:
    """For each range, the lowest and the highest handler with READY rows."""
    where = "queue_id = %s AND state = 'READY' AND lane = %s AND handler_ref BETWEEN %s AND %s"
    return [
        tx.dialect.min_and_max("handler_ref", "orbit_task", "task_to_claim", where, [*queue_lane, refs[0], refs[-1]])
        for queue_lane, refs in ranges.items()
    ]


def seeks_with_work(
    tx: Tx, open_queues: Collection[str], ranges: Ranges, bounds: Sequence[Sequence[tuple[Any, ...]]]
) -> list[Seek]:
    """Returns the seeks in open queues that have READY rows. `bounds` are the results of `bounds_queries(ranges)`.

    In each range, the lowest and the highest handler have work, and the next round trip asks about those between them.
    The cost therefore does not depend on the number of tasks. If at most one handler has work, no query is needed.
    """
    seeks: list[Seek] = []
    while True:
        undecided: Ranges = {}
        for ((queue_id, lane), handler_refs), ((lowest, highest),) in zip(ranges.items(), bounds, strict=True):
            if lowest is None or queue_id not in open_queues:
                continue
            # A bound may be a handler that this session does not have.
            seeks += [Seek(queue_id, lane, ref) for ref in sorted({lowest, highest}) if ref in handler_refs]
            if between := _strictly_between(handler_refs, lowest, highest):
                undecided[queue_id, lane] = between
        if not undecided:
            return seeks
        ranges, bounds = undecided, tx.queries(*bounds_queries(tx, undecided))


def _strictly_between(sorted_refs: Sequence[int], lowest: int, highest: int) -> Sequence[int]:
    return sorted_refs[bisect_right(sorted_refs, lowest) : bisect_left(sorted_refs, highest)]
