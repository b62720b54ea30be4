"""Reads a claim's limits and its first candidates in one round trip. Nothing here locks or changes a row."""

from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from typing import Any, NamedTuple

from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import Tx
from tasks_app.domain.core.attempts.starting import Grants
from tasks_app.domain.core.claims import candidates, lookahead, ready_index
from tasks_app.domain.core.claims import capacity as claim_capacity
from tasks_app.domain.core.claims.capacity import Capacity
from tasks_app.domain.core.claims.ready_index import Seek
from tasks_app.domain.core.claims.values import Candidate, ClaimRequest, cap_urgent
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.limits import queue_limits
from tasks_app.domain.limits.queue_limits import QueueLimits


class FirstRead(NamedTuple):
    """A claim's first query of the index. It needs no limits, so it shares the round trip that reads them.

    What it selects depends on the number of seeks:

    - With a few, it selects their first tasks.
    - With many, it selects the seeks that have tasks.
    - With many, and bookmarks that show which of them have tasks, there is no query.
    """

    spares: int
    seeks: list[Seek] | None  # None if the query selects them
    queries: list[Query]
    results: Sequence[Sequence[tuple[Any, ...]]] | None = None  # None until the query is sent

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
    return capacity, seeks, candidates.read(ledger, seeks, capacity, tried=())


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
    with_keys = candidates.read(ledger, key_seeks, capacity, tried=())
    return sorted(with_keys + candidates.first_of_each_queue(without_keys, capacity))


def claimable(tx: Tx, request: ClaimRequest) -> tuple[list[Candidate], dict[str, int]]:
    """Returns what `request` could claim now, and how many more tasks each queue allows."""
    first = plan_first_read(tx, request)._replace(spares=0)
    capacity, _, found = read_with_capacity(Ledger(tx), request, Grants(), first)
    return cap_urgent(found, capacity.urgent_left), capacity.by_queue
