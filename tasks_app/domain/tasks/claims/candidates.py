"""Finds the tasks that a claim could take. Nothing here locks or changes a row."""

from collections import Counter
from collections.abc import Collection, Sequence
from copy import deepcopy
from typing import Any

from tasks_app.databases import dialect
from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import Tx, reading
from tasks_app.domain.limits import queue_limits
from tasks_app.domain.limits.gates import HAS_FREE_PERMIT_SQL
from tasks_app.domain.tasks.attempts.starting import Grants
from tasks_app.domain.tasks.claims import capacity as claim_capacity
from tasks_app.domain.tasks.claims import fronts, key_candidates, ready_index
from tasks_app.domain.tasks.claims.capacity import Capacity
from tasks_app.domain.tasks.claims.values import Candidate, ClaimRequest, cap_urgent
from tasks_app.domain.tasks.transitions import Ledger
from tasks_app.states import Lane

_READ_AHEAD_TASKS = 32


def read_with_capacity(ledger: Ledger, request: ClaimRequest, grants: Grants) -> tuple[Capacity, list[Candidate]]:
    """Returns the capacity of a claim and its first candidates.

    To save a round trip, the index is read together with the limits, before it is known which queues are open and
    which handlers are paused.
    """
    tx = ledger.tx
    ranges = ready_index.ranges_of(request.claimant, request.queue_ids)
    seeks = ready_index.direct_seeks(tx, ranges)
    if seeks == []:
        capacity, _ = _capacity_and_rows(ledger, request, grants)
        return capacity, []
    if seeks is not None:
        rows_query = ready_index.rows_query(tx, seeks, request.limit, request.max_urgent, tried=0)
        capacity, (index_rows,) = _capacity_and_rows(ledger, request, grants, rows_query)
        seeks = [seek for seek in seeks if seek.handler_ref not in capacity.paused_handlers]
        found = _eligible(index_rows, capacity, tried=())
        # In a queue with fairness keys, these rows only show that there is work.
        with_keys = capacity.queues_with_keys.intersection(candidate.queue_id for candidate in found)
        plain = [candidate for candidate in found if candidate.queue_id not in with_keys]
        return capacity, sorted(plain + _by_key(ledger, with_keys, seeks, capacity, tried=()))

    capacity, bounds = _capacity_and_rows(ledger, request, grants, *ready_index.bounds_queries(tx, ranges))
    ranges = ready_index.without(ranges, capacity.paused_handlers)
    seeks = ready_index.seeks_with_work(tx, capacity.by_queue.keys(), ranges, bounds)
    return capacity, _read_seeks(ledger, seeks, capacity, tried=())


def _capacity_and_rows(
    ledger: Ledger, request: ClaimRequest, grants: Grants, *queries: Query
) -> tuple[Capacity, list[list[tuple[Any, ...]]]]:
    """Runs the queries. The same round trip reads the queues' limits, unless `grants` has them."""
    tx = ledger.tx
    if queries and grants.queues.keys() >= set(request.queue_ids):
        limits, rows = {queue_id: grants.queues[queue_id] for queue_id in request.queue_ids}, tx.queries(*queries)
    else:
        limits_query = queue_limits.of_queues_query(tx, request.claimant.namespace_id, request.queue_ids)
        limit_rows, *rows = tx.queries(limits_query, *queries)
        limits = queue_limits.by_queue(tx, limit_rows)
    return claim_capacity.from_gates(ledger, request, limits), rows


def read(ledger: Ledger, request: ClaimRequest, capacity: Capacity, tried: Collection[str]) -> list[Candidate]:
    """Returns the first candidates of every open queue, except the tasks that the claim has already `tried`."""
    tx = ledger.tx
    ranges = ready_index.without(
        ready_index.ranges_of(request.claimant, capacity.open_queues), capacity.paused_handlers
    )
    if not any(ranges.values()):
        return []
    seeks = ready_index.direct_seeks(tx, ranges)
    if seeks is None:
        bounds = tx.queries(*ready_index.bounds_queries(tx, ranges))
        seeks = ready_index.seeks_with_work(tx, capacity.by_queue.keys(), ranges, bounds)
    return _read_seeks(ledger, seeks, capacity, tried)


def read_ahead(ledger: Ledger, request: ClaimRequest, capacity: Capacity, tried: Collection[str]) -> list[Candidate]:
    """Like `read`, but may return more tasks than the claim has room for. Leaves `capacity` unchanged."""
    wider = deepcopy(capacity)
    wider.remaining = _READ_AHEAD_TASKS
    if capacity.urgent_left > 0:
        wider.urgent_left = _READ_AHEAD_TASKS
    return read(ledger, request, wider, tried)[:_READ_AHEAD_TASKS]


def _read_seeks(
    ledger: Ledger, seeks: Sequence[ready_index.Seek], capacity: Capacity, tried: Collection[str]
) -> list[Candidate]:
    tx = ledger.tx
    found = _by_key(ledger, capacity.queues_with_keys, seeks, capacity, tried)
    if plain := [seek for seek in seeks if seek.queue_id not in capacity.queues_with_keys]:
        index_rows = tx.rows(
            *ready_index.rows_query(tx, plain, capacity.remaining, capacity.urgent_left, tried=len(tried))
        )
        found += _eligible(index_rows, capacity, tried)
    return sorted(found)


def _by_key(
    ledger: Ledger,
    queue_ids: Collection[str],
    seeks: Sequence[ready_index.Seek],
    capacity: Capacity,
    tried: Collection[str],
) -> list[Candidate]:
    """Returns the candidates of these queues, which have fairness keys. Records the keys' limits in `capacity`."""
    found: list[Candidate] = []
    for queue_id in sorted(queue_ids):
        if own_seeks := [seek for seek in seeks if seek.queue_id == queue_id]:
            found += key_candidates.candidates(ledger, queue_id, own_seeks, capacity, tried)
    return found


def _eligible(index_rows: Sequence[tuple[Any, ...]], capacity: Capacity, tried: Collection[str]) -> list[Candidate]:
    """Returns the untried tasks of open queues in claim order. Urgent and normal tasks are capped per queue."""
    eligible: list[Candidate] = []
    counts: Counter[tuple[str, bool]] = Counter()
    for candidate in ready_index.candidates_of(index_rows, capacity.paused_handlers):
        if candidate.task_id in tried or not capacity.is_open(candidate.queue_id):
            continue
        group = (candidate.queue_id, candidate.is_urgent)
        cap = min(capacity.remaining, capacity.urgent_left) if candidate.is_urgent else capacity.remaining
        if counts[group] < cap:
            counts[group] += 1
            eligible.append(candidate)
    return eligible


def claimable(tx: Tx, request: ClaimRequest) -> tuple[list[Candidate], dict[str, int]]:
    """Returns what `request` could claim now, in claim order, and the capacity of each queue."""
    ledger = Ledger(tx)
    capacity, _ = _capacity_and_rows(ledger, request, Grants())
    if capacity.remaining < 1:
        return [], {}
    candidates = read(ledger, request, capacity, tried=())
    return cap_urgent(candidates, capacity.urgent_left), capacity.by_queue


def has_ready_tasks(queue_ids: Sequence[str]) -> bool:
    """Whether any of the queues may have a ready task. It ignores limits, because a claim must report those."""
    if (known := fronts.current()) is not None:
        return any(map(known.may_have_tasks, queue_ids))
    with reading() as tx:
        first_task = (
            f"SELECT 1 FROM orbit_task{tx.dialect.force_index('task_to_claim')}"
            " WHERE queue_id = q.queue_id AND state = 'READY' LIMIT 1"
        )
        queues = f"SELECT 1 FROM orbit_queue q WHERE q.queue_id IN ({dialect.placeholders(queue_ids)})"
        return bool(tx.rows(f"{queues} AND ({first_task}) = 1 LIMIT 1", list(queue_ids)))


def queues_with_work(queue_ids: Collection[str]) -> list[str]:
    """Returns the queues that are neither paused nor full and may have a task that some worker could claim."""
    known = fronts.current()
    wanted = sorted(queue_ids if known is None else filter(known.may_have_tasks, queue_ids))
    if not wanted:
        return []
    with reading() as tx:
        index = tx.dialect.force_index("task_to_claim")
        # A scalar subquery: as an EXISTS it may be turned into a join that reads the whole queue.
        has_work = " OR ".join(
            f"(SELECT 1 FROM orbit_task{index} WHERE queue_id = q.queue_id AND state = 'READY' AND lane = {lane.value}"
            " LIMIT 1) = 1"
            for lane in (Lane.OPEN, Lane.KEYED)
        )
        sql = (
            "SELECT q.queue_id FROM orbit_queue q JOIN orbit_application a ON a.application_id = q.application_id"
            f" WHERE q.queue_id IN ({dialect.placeholders(wanted)}) AND {HAS_FREE_PERMIT_SQL}"
        )
        rows = tx.rows(f"{sql} AND ({has_work})" if known is None else sql, wanted)
    return [queue_id for (queue_id,) in rows]
