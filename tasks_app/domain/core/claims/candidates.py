"""Finds a claim's candidates. Nothing here locks or changes a row."""

from collections import Counter
from collections.abc import Collection, Sequence
from copy import deepcopy

from tasks_app.databases.transactions import Tx
from tasks_app.domain.core.claims import ready_index
from tasks_app.domain.core.claims.capacity import Capacity
from tasks_app.domain.core.claims.ready_index import Seek
from tasks_app.domain.core.claims.values import Candidate, ClaimRequest
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.fairness import key_candidates
from tasks_app.states import Lane, TaskState

_READ_AHEAD_TASKS = 32


def read(ledger: Ledger, seeks: Sequence[Seek], capacity: Capacity, tried: Collection[str]) -> list[Candidate]:
    """Returns the untried tasks that come first in the queues that have room, in claim order."""
    seeks = [seek for seek in seeks if capacity.is_open(seek.queue_id)]
    with_keys = key_candidates.read(ledger, seeks, capacity, tried)
    plain_seeks = [seek for seek in seeks if seek.queue_id not in capacity.fairness.queues]
    return sorted(with_keys + _read_without_keys(ledger.tx, plain_seeks, capacity, tried))


def _read_without_keys(tx: Tx, seeks: Sequence[Seek], capacity: Capacity, tried: Collection[str]) -> list[Candidate]:
    if not seeks:
        return []
    extra = len(tried) + capacity.contention.spares
    rows = tx.rows(*ready_index.rows_query(tx, seeks, capacity.remaining, capacity.urgent_left, extra))
    untried = [candidate for candidate in ready_index.candidates_of(rows) if candidate.task_id not in tried]
    return first_of_each_queue(untried, capacity)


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


def first_of_each_queue(found: Sequence[Candidate], capacity: Capacity) -> list[Candidate]:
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
