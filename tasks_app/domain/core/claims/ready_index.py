"""Reads the first READY tasks from the claim index, without locks.

The reads of several queues share their round trips. A `Read` is a generator that yields the queries of each round trip,
receives their rows, and returns its result.

A `handler_ref`, or `ref`, is the integer that identifies a handler's row, and is part of the index.

While `index_bookmarks` are in use, each tier of a seek has a *bookmark*: the `dispatch_at` at which its READY tasks
begin. Reading from there skips the index's dead rows. A task before the bookmark, or in a seek without one, stays
unseen until a hint or a periodic scan has placed a bookmark for it.
"""

from collections import defaultdict
from collections.abc import Collection, Generator, Sequence
from itertools import chain, islice, product
from typing import Any, NamedTuple, TypeVar

from tasks_app.databases.dialect import Preparable, Query, placeholders
from tasks_app.databases.transactions import Tx
from tasks_app.domain.core.claims import index_bookmarks
from tasks_app.domain.core.claims.values import Candidate, ClaimRequest
from tasks_app.states import Lane

DIRECT_SEEKS_MAX = 4  # More seeks than this are first tested for tasks, and their rows are merged in the database.
_ORDER = "tier, dispatch_at, available_at, task_id"

T = TypeVar("T")
Read = Generator[Sequence[Query], list[list[tuple[Any, ...]]], T]

_READS_PER_PACKET = 100  # keeps the queries of one round trip within the database's size limit


class Seek(NamedTuple):
    queue_id: str
    lane: int
    handler_ref: int


def known_seeks(tx: Tx, request: ClaimRequest) -> list[Seek] | None:
    """Returns the seeks to read, or None if there are so many that `seeks_query` should first find those with tasks."""
    queue_ids, lanes, refs = request.queue_ids, _lanes(request), request.claimant.handler_refs
    seeks = map(Seek._make, product(queue_ids, lanes, refs))
    bookmarks = index_bookmarks.current()
    if bookmarks is not None:
        bookmarks.place_announced(tx, queue_ids)
        return [seek for seek in seeks if bookmarks.of(*seek)]
    seek_count = len(queue_ids) * len(lanes) * len(refs)
    return list(seeks) if seek_count <= DIRECT_SEEKS_MAX else None


def _lanes(request: ClaimRequest) -> list[int]:
    return [Lane.OPEN.value, Lane.KEYED.value] if request.claimant.resource_keys else [Lane.OPEN.value]


def seeks_query(tx: Tx, request: ClaimRequest) -> Query:
    """Selects the seeks that have rows, in unpaused queues. They may include handlers that the session lacks."""
    if tx.dialect.has_correlated_ranges:  # All engines except MySQL.
        return _seeks_by_jumping(tx, request)
    return _seeks_by_probing(tx, request)


def _seeks_by_jumping(tx: Tx, request: ClaimRequest) -> Query:
    """Jumps from one handler with work to the next, beginning with a made-up `ref` below the lowest."""
    lowest, highest = min(request.claimant.handler_refs), max(request.claimant.handler_refs)
    ready = _ready_tasks_sql(tx)
    lanes = " UNION ALL ".join(f"SELECT {lane} AS lane" for lane in _lanes(request))
    sql = (
        f"SELECT * FROM (WITH RECURSIVE s AS (SELECT queue_id, lane, CAST({lowest - 1} AS bigint) AS ref"
        f" FROM orbit_queue, ({lanes}) lanes WHERE queue_id IN ({placeholders(request.queue_ids)}) AND NOT paused"
        f" UNION ALL SELECT queue_id, lane, (SELECT handler_ref {ready} AND queue_id = s.queue_id AND lane = s.lane"
        f" AND handler_ref BETWEEN s.ref + 1 AND {highest} ORDER BY handler_ref LIMIT 1)"
        f" FROM s WHERE ref < {highest}) SELECT * FROM s) seeks WHERE ref >= {lowest}"
    )
    return Preparable(sql), list(request.queue_ids)


def _seeks_by_probing(tx: Tx, request: ClaimRequest) -> Query:
    """Finds the lowest and the highest `ref` with work, and tests each handler between them.

    Grouping the tasks by handler would be simpler, but with old statistics it would scan them all.
    """
    lowest, highest = min(request.claimant.handler_refs), max(request.claimant.handler_refs)
    ready = _ready_tasks_sql(tx)
    selects: list[str] = []
    params: list[str] = []
    for queue_id, lane in product(request.queue_ids, _lanes(request)):
        in_lane = f"{ready} AND queue_id = %s AND lane = {lane}"
        own = f"{in_lane} AND handler_ref BETWEEN {lowest} AND {highest}"
        selects.append(
            f"SELECT q.queue_id, {lane}, h.handler_ref FROM orbit_queue q, orbit_handler h"
            " WHERE q.queue_id = %s AND NOT q.paused AND h.namespace_id = q.namespace_id"
            f" AND h.handler_ref BETWEEN (SELECT MIN(handler_ref) {own}) AND (SELECT MAX(handler_ref) {own})"
            f" AND (SELECT 1 {in_lane} AND handler_ref = h.handler_ref LIMIT 1) = 1"
        )
        params += [queue_id] * 4
    return tx.dialect.union_all(selects), params


def _ready_tasks_sql(tx: Tx) -> str:
    return f"FROM orbit_task{tx.dialect.force_index('task_to_claim')} WHERE state = 'READY'"


def rows_query(
    tx: Tx, seeks: Sequence[Seek], wanted: int, urgent_left: int, tried: int, *, keyless: bool = False
) -> Query:
    """Selects at least the first `wanted` rows of each queue, and `tried` extra rows for tried tasks and spares.

    `urgent_left` is how many urgent tasks the claim may still take. `keyless` selects only tasks without a fairness
    key, which compete with a queue's keys as one more key.
    """
    index = tx.dialect.force_index("task_of_fairness_key" if keyless else "task_to_claim")
    key_order = tx.dialect.null_order("fairness_key") if keyless else ""  # Without this, PostgreSQL would sort.
    key_condition = " AND fairness_key IS NULL" if keyless else ""
    # The braces that remain in this text are placeholders for `for_each`.
    select = (
        f"SELECT {_ORDER}, queue_id, handler_ref FROM orbit_task{index}"
        f" WHERE state = 'READY'{key_condition}"
        " AND queue_id = {queue_id} AND lane = {lane} AND handler_ref = {handler_ref}"
    )
    names: tuple[str, ...] = Seek._fields
    bookmarks = index_bookmarks.current()
    if bookmarks is not None:  # `front` is the bookmark.
        select += " AND tier = {tier} AND dispatch_at >= {front}"
        names += ("tier", "front")
    starts_by_queue = _starts_by_queue(seeks, bookmarks)

    selects: list[str] = []
    params: list[Any] = []
    for of_queue, (urgency, limit) in product(starts_by_queue, urgency_limits(wanted, urgent_left)):
        first = f"{select}{urgency} ORDER BY {key_order}{_ORDER} LIMIT {{count}}"
        sql, values = tx.dialect.for_each(first, (*names, "count"), [(*start, limit + tried) for start in of_queue])
        # If there are many seeks, and this queue has many of the reads, the database merges their rows. That saves
        # sending the extra rows of each, but is needless on SQLite, where claims never compete and so read no spares.
        is_merged = min(len(seeks), len(of_queue)) > DIRECT_SEEKS_MAX and not tx.dialect.has_single_writer
        if is_merged:
            sql = f"SELECT * FROM ({sql}) merged ORDER BY {_ORDER} LIMIT {limit + tried}"
        selects.append(sql)
        params += values
    if not selects:
        return "SELECT 1 WHERE FALSE", params
    sql = selects[0] if len(selects) == 1 else tx.dialect.union_all(selects)
    return (Preparable(sql) if bookmarks is None and not keyless else sql), params


def _starts_by_queue(
    seeks: Sequence[Seek], bookmarks: index_bookmarks.IndexBookmarks | None
) -> list[list[tuple[Any, ...]]]:
    """Returns the places in the index where reads begin: a seek, plus any bookmark's tier and time."""
    starts: dict[str, list[tuple[Any, ...]]] = defaultdict(list)
    for seek in seeks:
        if bookmarks is None:
            starts[seek.queue_id].append(seek)
        else:
            starts[seek.queue_id] += [(*seek, tier, dispatch_at) for tier, dispatch_at in bookmarks.of(*seek).items()]
    return [of_queue for of_queue in starts.values() if of_queue]


def candidates_of(rows: Sequence[tuple[Any, ...]], paused_handlers: Collection[int] = ()) -> list[Candidate]:
    return sorted(Candidate._make(columns) for *columns, handler_ref in rows if handler_ref not in paused_handlers)


def urgency_limits(wanted: int, urgent_left: int) -> list[tuple[str, int]]:
    """Returns a condition and a limit for each read of a seek.

    If only a few urgent tasks may be claimed, they are read separately, so that the excess does not hide normal tasks.
    """
    reads = [("", wanted)]
    if urgent_left < wanted:
        reads = [(" AND tier < 0", urgent_left), (" AND tier >= 0", wanted)]
    return [(urgency, limit) for urgency, limit in reads if limit > 0]


def run_together[T](tx: Tx, reads: Sequence[Read[T]]) -> list[T]:
    """Runs the reads in shared round trips, and returns their results in the order in which they end.

    Each read must yield at least once.
    """
    results: list[T] = []
    waiting = [(read, next(read)) for read in reads]
    while waiting:
        sent, waiting = waiting[:_READS_PER_PACKET], waiting[_READS_PER_PACKET:]
        rows = iter(tx.queries(*chain.from_iterable(queries for _, queries in sent)))
        for read, queries in sent:
            own_rows = list(islice(rows, len(queries)))
            try:
                next_queries = read.send(own_rows)
            except StopIteration as end:
                results.append(end.value)
            else:
                waiting.append((read, next_queries))
    return results
