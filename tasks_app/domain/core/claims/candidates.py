"""Finds a claim's candidates. Nothing here locks or changes a row."""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from copy import deepcopy
from itertools import chain
from typing import Any, NamedTuple

from tasks_app.databases import dialect
from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import Tx, reading
from tasks_app.domain.core.attempts.starting import Grants
from tasks_app.domain.core.claims import capacity as claim_capacity
from tasks_app.domain.core.claims import index_bookmarks, lookahead, ready_index
from tasks_app.domain.core.claims.capacity import Capacity
from tasks_app.domain.core.claims.ready_index import Seek
from tasks_app.domain.core.claims.values import Candidate, ClaimRequest, cap_urgent
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.fairness import key_candidates
from tasks_app.domain.limits import queue_limits
from tasks_app.domain.limits.queue_limits import HAS_FREE_PERMIT_SQL, QueueLimits
from tasks_app.states import Lane, TaskState

_READ_AHEAD_TASKS = 32
_CLAIMABLE_LANES = (Lane.OPEN, Lane.KEYED)


class FirstRead(NamedTuple):
    """A claim's first query of the index. It needs no limits, so it shares the round trip that reads them.

    With a few seeks, it selects their first tasks. With many, it selects the seeks that have tasks, unless bookmarks
    already show which those are. There is then no query. `results` is None until it is sent.
    """

    spares: int
    seeks: list[Seek] | None  # None if the query selects them
    queries: list[Query]
    results: Sequence[Sequence[tuple[Any, ...]]] | None = None

    @property
    def selects_tasks(self) -> bool:
        return bool(self.seeks and self.queries)


def plan_first_read(tx: Tx, request: ClaimRequest) -> FirstRead:
    spares = lookahead.spares_for(request)
    seeks = ready_index.known_seeks(tx, request)
    if seeks is None:
        return FirstRead(spares, seeks=None, queries=[ready_index.seeks_query(tx, request)])
    has_few_seeks = 0 < len(seeks) <= ready_index.DIRECT_SEEKS_MAX
    if request.is_empty or not has_few_seeks:
        return FirstRead(spares, seeks, queries=[])
    tasks_query = ready_index.rows_query(tx, seeks, request.limit, request.max_urgent, spares)
    return FirstRead(spares, seeks, queries=[tasks_query])


def read_with_capacity(
    ledger: Ledger, request: ClaimRequest, grants: Grants, first: FirstRead | None = None
) -> tuple[Capacity, list[Seek], list[Candidate]]:
    """Returns how many tasks a claim may take, the seeks that may have work, and the first candidates."""
    first = first or plan_first_read(ledger.tx, request)
    limits, rows = _limits_and_first_rows(ledger.tx, request, grants, first)
    capacity = claim_capacity.from_gates(ledger, request, limits)
    capacity.contention.spares = first.spares

    served_handlers = set(request.claimant.handler_refs) - capacity.paused_handlers
    all_seeks: Iterable[Seek] = map(Seek._make, rows) if first.seeks is None else first.seeks
    seeks = [seek for seek in all_seeks if seek.handler_ref in served_handlers]
    if first.selects_tasks:
        return capacity, seeks, _candidates_from_rows(ledger, rows, seeks, capacity)
    return capacity, seeks, read(ledger, seeks, capacity, tried=())


def _limits_and_first_rows(
    tx: Tx, request: ClaimRequest, grants: Grants, first: FirstRead
) -> tuple[Mapping[str, QueueLimits], list[tuple[Any, ...]]]:
    unsent = first.queries if first.results is None else []
    has_all_limits = grants.queues.keys() >= set(request.queue_ids)
    if has_all_limits:
        limits = {queue_id: grants.queues[queue_id] for queue_id in request.queue_ids}
        results = tx.queries(*unsent) if unsent else []
    else:
        limits_query = queue_limits.of_queues_query(tx, request.claimant.namespace_id, request.queue_ids)
        limit_rows, *results = tx.queries(limits_query, *unsent)
        limits = queue_limits.by_queue(tx, limit_rows)
    if first.results is not None:
        return limits, list(chain.from_iterable(first.results))
    return limits, list(chain.from_iterable(results))


def _candidates_from_rows(
    ledger: Ledger, rows: Sequence[tuple[Any, ...]], seeks: Sequence[Seek], capacity: Capacity
) -> list[Candidate]:
    """Returns the candidates of the first read, in claim order.

    Queues with fairness keys are read again, because their order depends on the keys.
    """
    without_keys = []
    queues_with_keys = set()
    for candidate in ready_index.candidates_of(rows, capacity.paused_handlers):
        if not capacity.is_open(candidate.queue_id):
            continue
        if candidate.queue_id in capacity.fairness.queues:
            queues_with_keys.add(candidate.queue_id)
        else:
            without_keys.append(candidate)

    key_seeks = [seek for seek in seeks if seek.queue_id in queues_with_keys]
    with_keys = read(ledger, key_seeks, capacity, tried=())
    return sorted(with_keys + _first_of_each_queue(without_keys, capacity))


def read(ledger: Ledger, seeks: Sequence[Seek], capacity: Capacity, tried: Collection[str]) -> list[Candidate]:
    tx = ledger.tx
    seeks = [seek for seek in seeks if capacity.is_open(seek.queue_id)]
    candidates = key_candidates.read(ledger, seeks, capacity, tried)
    plain_seeks = [seek for seek in seeks if seek.queue_id not in capacity.fairness.queues]
    if plain_seeks:
        extra = len(tried) + capacity.contention.spares
        rows = tx.rows(*ready_index.rows_query(tx, plain_seeks, capacity.remaining, capacity.urgent_left, extra))
        untried = [candidate for candidate in ready_index.candidates_of(rows) if candidate.task_id not in tried]
        candidates += _first_of_each_queue(untried, capacity)
    return sorted(candidates)


def unwritten(ledger: Ledger, request: ClaimRequest, capacity: Capacity) -> list[Candidate]:
    """Returns the transaction's new tasks that the claim could take, which the index does not have yet."""
    handler_refs = set(request.claimant.handler_refs) - capacity.paused_handlers
    return [
        Candidate(task.tier, task.dispatch_at, task.available_at, task.task_id, task.queue_id)
        for task, _ in ledger.unwritten.values()
        if task.state is TaskState.READY
        and task.lane == Lane.OPEN
        and task.handler_ref in handler_refs
        and capacity.is_open(task.queue_id)
    ]


def read_ahead(ledger: Ledger, seeks: Sequence[Seek], capacity: Capacity, tried: Collection[str]) -> list[Candidate]:
    """Like `read`, but may return more tasks than the claim has room for.

    Crash isolation uses this to postpone many suspects at once.
    """
    wider = deepcopy(capacity)
    wider.remaining = _READ_AHEAD_TASKS
    if capacity.urgent_left > 0:
        wider.urgent_left = _READ_AHEAD_TASKS
    return read(ledger, seeks, wider, tried)[:_READ_AHEAD_TASKS]


def _first_of_each_queue(found: Sequence[Candidate], capacity: Capacity) -> list[Candidate]:
    """Keeps only as many tasks of each queue as one seek reads.

    Each seek was read up to a limit. Beyond that many tasks, the merged order could lack one that was not read.
    """
    first_candidates: list[Candidate] = []
    counts: Counter[tuple[str, bool]] = Counter()
    for candidate in found:
        group = (candidate.queue_id, candidate.is_urgent)
        cap = min(capacity.remaining, capacity.urgent_left) if candidate.is_urgent else capacity.remaining
        if counts[group] < cap + capacity.contention.spares:
            counts[group] += 1
            first_candidates.append(candidate)
    return first_candidates


def claimable(tx: Tx, request: ClaimRequest) -> tuple[list[Candidate], dict[str, int]]:
    """Returns what `request` could claim now, and how many more tasks each queue allows."""
    first = plan_first_read(tx, request)._replace(spares=0)
    capacity, _, candidates = read_with_capacity(Ledger(tx), request, Grants(), first)
    return cap_urgent(candidates, capacity.urgent_left), capacity.by_queue


def has_ready_tasks(queue_ids: Sequence[str]) -> bool:
    """Whether one of the queues may have a ready task.

    Limits are ignored, so that a claim runs and finds out whether one applies. Nothing else reports that.
    """
    # Bookmarks answer without passing the index's dead rows.
    bookmarks = index_bookmarks.current()
    if bookmarks is not None:
        return any(map(bookmarks.may_have_tasks, queue_ids))
    with reading() as tx:
        first_task = (
            f"SELECT 1 FROM orbit_task{tx.dialect.force_index('task_to_claim')}"
            " WHERE queue_id = q.queue_id AND state = 'READY' LIMIT 1"
        )
        queues = f"SELECT 1 FROM orbit_queue q WHERE q.queue_id IN ({dialect.placeholders(queue_ids)})"
        return bool(tx.rows(f"{queues} AND ({first_task}) = 1 LIMIT 1", list(queue_ids)))


def queues_with_work(queue_ids: Collection[str]) -> list[str]:
    """Returns the queues that are neither paused nor full, and may have a claimable task."""
    bookmarks = index_bookmarks.current()
    ids_to_check = sorted(queue_ids)
    if bookmarks is not None:
        ids_to_check = [queue_id for queue_id in ids_to_check if bookmarks.may_have_tasks(queue_id)]
    if not ids_to_check:
        return []
    with reading() as tx:
        index = tx.dialect.force_index("task_to_claim")
        # A scalar subquery: as an EXISTS it may be turned into a join that reads the whole queue.
        has_work = " OR ".join(
            f"(SELECT 1 FROM orbit_task{index} WHERE queue_id = q.queue_id AND state = 'READY' AND lane = {lane.value}"
            " LIMIT 1) = 1"
            for lane in _CLAIMABLE_LANES
        )
        sql = (
            "SELECT q.queue_id FROM orbit_queue q JOIN orbit_application a ON a.application_id = q.application_id"
            f" WHERE q.queue_id IN ({dialect.placeholders(ids_to_check)}) AND {HAS_FREE_PERMIT_SQL}"
        )
        if bookmarks is None:
            sql += f" AND ({has_work})"
        rows = tx.rows(sql, ids_to_check)
    return [queue_id for (queue_id,) in rows]
