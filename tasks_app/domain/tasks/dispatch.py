"""Runs one cycle of a tenant's dispatch loop: its finishes, releases and starts, and a claim, in one transaction.

A transaction costs about the same for one task as for thirty. The rules are those of the separate operations. If the
shared transaction fails or waits for a lock, it is retried in parts, so that a claim or start never holds up a finish.
"""

from collections.abc import Sequence
from typing import NamedTuple

from tasks_app.databases.transactions import CommitOutcomeUnknown, Tx, is_lost, run_verified_transaction
from tasks_app.domain.limits.queue_limits import of_queues_query
from tasks_app.domain.limits.quotas import RunningLimit
from tasks_app.domain.tasks.attempts import attempts, starting
from tasks_app.domain.tasks.attempts.fallbacks import log_fallback
from tasks_app.domain.tasks.attempts.starting import StartBatch
from tasks_app.domain.tasks.claims import claims
from tasks_app.domain.tasks.claims.candidates import FirstRead, plan_first_read
from tasks_app.domain.tasks.claims.claims import ClaimOutcome, ClaimRequest, EmptyReason
from tasks_app.domain.tasks.ledger.transitions import Ledger
from tasks_app.rules.attempt_items import FREES_SLOT, FinishItem, Item, Result, StartItem

SHARED_SECONDS_MAX = 2.0  # the longest that the lock wait of a start or claim can delay a finish
_CLAIM_AGAIN = ClaimOutcome((), EmptyReason.NO_WORK, may_have_more=True)


class Cycle(NamedTuple):
    results: list[Result]  # one for each item; LOCKED means that it must be sent again
    claimed: ClaimOutcome | None  # None if there was no claim, or if it failed


def run_cycle(items: Sequence[Item], request: ClaimRequest | None = None) -> Cycle:
    """Commits the items as `attempts.move` does, and claims. `request.limit` includes the slots that finishes free.

    If starts fail together with other items, the error is raised. The caller then retries each kind separately.
    """
    if request is None and not _is_mixed(items):
        return Cycle(attempts.move(items, wait=False), None)
    if request is not None and any(isinstance(item, FinishItem) and item.snooze and item.snooze.hold for item in items):
        results = run_cycle(items).results  # A hold is written last, so a claim in its transaction would not see it.
        return Cycle(results, _claim_separately(request) if _all_slots_freed(items, results) else _CLAIM_AGAIN)
    try:
        cycle = _in_one_transaction(items, request)
    except Exception as error:
        if request is not None and isinstance(error, RunningLimit):  # Another node took the last permits meanwhile.
            return Cycle(run_cycle(items).results, _claim_separately(request))
        if _is_mixed(items) or isinstance(error, CommitOutcomeUnknown) or is_lost(error):
            raise
        log_fallback("dispatch cycle", error)
        return run_cycle(items)
    attempts.pass_crash_points(items, "committed")
    if cycle.claimed is not None:
        claims.committed(cycle.claimed)
    return cycle


def _is_mixed(items: Sequence[Item]) -> bool:
    return 0 < sum(isinstance(item, StartItem) for item in items) < len(items)


def _in_one_transaction(items: Sequence[Item], request: ClaimRequest | None) -> Cycle:
    def run(tx: Tx) -> Cycle:
        ledger = Ledger(tx)
        if request is None:
            batch = attempts.lock(tx, items, wait=False)
            results, claimed = attempts.move_in(ledger, batch, items), None
        else:
            first = None if _may_wake_successor(items) else plan_first_read(tx, request)
            limits = of_queues_query(tx, request.claimant.namespace_id, request.queue_ids)
            batch = attempts.lock(tx, items, wait=False, claim_queries=[limits, *(first.queries if first else ())])
            results = attempts.move_in(ledger, batch, items)
            claimed = _claim(ledger, batch, request, first and first._replace(results=batch.claim_rows), items, results)
        starting.flush_and_spend(ledger, batch)
        if claimed is not None:
            claims.confirm(tx, claimed)
        attempts.pass_crash_points(items, "before_commit")
        return Cycle(results, claimed)

    def verify(unconfirmed: Cycle) -> Cycle:
        claimed = unconfirmed.claimed
        return Cycle(attempts.move(items, wait=False), None if claimed is None else claims.confirm_offers(claimed))

    return run_verified_transaction(run, on_unknown_commit=verify, within_seconds=SHARED_SECONDS_MAX)


def _may_wake_successor(items: Sequence[Item]) -> bool:
    """Whether a task of a sequence finishes. The claim must then read the index afterwards, to see the next task."""
    return any(isinstance(item, FinishItem) and item.successor_queue_id for item in items)


def _claim(
    ledger: Ledger,
    batch: StartBatch,
    request: ClaimRequest,
    first: FirstRead | None,
    items: Sequence[Item],
    results: Sequence[Result],
) -> ClaimOutcome:
    if not _all_slots_freed(items, results):
        return _CLAIM_AGAIN
    if ledger.makes_tasks_claimable:
        ledger.flush(is_last=False)  # They may come first in the dispatch order, so the index is read again.
        return claims.claim_alongside(ledger, request, batch.grants)
    return claims.claim_alongside(ledger, request, batch.grants, first)


def _all_slots_freed(items: Sequence[Item], results: Sequence[Result]) -> bool:
    """Whether the claim's limit is right. An attempt that did not end keeps its slot."""
    finishes = (result for item, result in zip(items, results, strict=True) if isinstance(item, FinishItem))
    return all(result.answer in FREES_SLOT for result in finishes)


def _claim_separately(request: ClaimRequest) -> ClaimOutcome | None:
    try:
        return claims.claim(request, within_seconds=SHARED_SECONDS_MAX)
    except Exception as error:  # The finishes are committed, and their results must be returned.
        log_fallback("claim after finish", error)
        return None
