"""Commits a tenant's *items* (finishes, releases and starts of tasks) and a claim in one transaction, a *cycle*.

A transaction costs about the same for one task as for thirty. If it fails or waits for a lock, it is retried in parts,
so that a claim or start never delays a finish.
"""

from collections.abc import Sequence
from typing import NamedTuple

from tasks_app.databases.transactions import CommitOutcomeUnknown, Tx, is_lost, run_verified_transaction
from tasks_app.domain.core.attempts import attempts, starting
from tasks_app.domain.core.attempts.fallbacks import log_fallback
from tasks_app.domain.core.attempts.starting import StartBatch
from tasks_app.domain.core.claims import claims
from tasks_app.domain.core.claims.candidates import FirstRead, plan_first_read
from tasks_app.domain.core.claims.claims import ClaimOutcome, ClaimRequest, EmptyReason
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.limits.queue_limits import of_queues_query
from tasks_app.domain.limits.quotas import RunningLimit
from tasks_app.rules.attempt_items import FREES_SLOT, FinishItem, Item, Result, StartItem

SHARED_SECONDS_MAX = 2.0  # the longest that the lock wait of a start or claim can delay a finish
# An empty outcome that asks the caller for another claim.
_CLAIM_AGAIN = ClaimOutcome((), EmptyReason.NO_WORK, may_have_more=True)


class Cycle(NamedTuple):
    results: list[Result]  # one for each item; LOCKED means that it must be sent again
    claimed: ClaimOutcome | None  # None if there was no claim, or if it failed


def run_cycle(items: Sequence[Item], request: ClaimRequest | None = None) -> Cycle:
    """Records the items, and claims tasks for `request`, whose `limit` includes the slots that the finishes free.

    If starts fail together with other items, this raises, and the caller retries each kind separately.
    """
    if request is None and not _mixes_starts_with_others(items):
        return Cycle(attempts.move(items, wait=False), None)
    if request is not None and _adds_hold(items):
        results = run_cycle(items).results  # A hold is written last, so a claim in its transaction would not see it.
        if not _all_slots_freed(items, results):
            return Cycle(results, _CLAIM_AGAIN)
        return Cycle(results, _claim_separately(request))
    try:
        cycle = _in_one_transaction(items, request)
    except Exception as error:
        if request is not None and isinstance(error, RunningLimit):  # Another server has taken the last permits.
            return Cycle(run_cycle(items).results, _claim_separately(request))
        # Retrying here is no use after a lost connection, and unsafe if the claim may have committed.
        if _mixes_starts_with_others(items) or isinstance(error, CommitOutcomeUnknown) or is_lost(error):
            raise
        log_fallback("dispatch cycle", error)
        return run_cycle(items)  # The claim is given up.
    attempts.pass_crash_points(items, "committed")
    if cycle.claimed is not None:
        claims.committed(cycle.claimed)
    return cycle


def _mixes_starts_with_others(items: Sequence[Item]) -> bool:
    starts = sum(isinstance(item, StartItem) for item in items)
    return 0 < starts < len(items)


def _adds_hold(items: Sequence[Item]) -> bool:
    return any(isinstance(item, FinishItem) and item.snooze and item.snooze.hold for item in items)


def _in_one_transaction(items: Sequence[Item], request: ClaimRequest | None) -> Cycle:
    def run(tx: Tx) -> Cycle:
        ledger = Ledger(tx)
        if request is None:
            batch = attempts.lock(tx, items, wait=False)
            results = attempts.move_in(ledger, batch, items)
            claimed = None
        else:
            batch, first_read = _lock_and_read_for_claim(tx, items, request)
            results = attempts.move_in(ledger, batch, items)
            claimed = _claim(ledger, batch, request, first_read, items, results)
        starting.flush_and_spend(ledger, batch)
        if claimed is not None:
            claims.confirm(tx, claimed)  # This checks the start rates again.
        attempts.pass_crash_points(items, "before_commit")
        return Cycle(results, claimed)

    def verify(unconfirmed: Cycle) -> Cycle:
        """After a COMMIT without a reply, repeats the items, which is safe, and looks up which offers exist."""
        results = attempts.move(items, wait=False)
        if unconfirmed.claimed is None:
            return Cycle(results, None)
        return Cycle(results, claims.confirm_offers(unconfirmed.claimed))

    return run_verified_transaction(run, on_unknown_commit=verify, within_seconds=SHARED_SECONDS_MAX)


def _lock_and_read_for_claim(
    tx: Tx, items: Sequence[Item], request: ClaimRequest
) -> tuple[StartBatch, FirstRead | None]:
    """Locks the items' tasks. The same round trip reads the claim's limits and, if possible, its first candidates."""
    first_read = None if _may_advance_sequence(items) else plan_first_read(tx, request)
    limits_query = of_queues_query(tx, request.claimant.namespace_id, request.queue_ids)
    if first_read is None:
        return attempts.lock(tx, items, wait=False, claim_queries=[limits_query]), None
    batch = attempts.lock(tx, items, wait=False, claim_queries=[limits_query, *first_read.queries])
    return batch, first_read._replace(results=batch.claim_rows)


def _may_advance_sequence(items: Sequence[Item]) -> bool:
    """Whether a task of a sequence finishes. The claim must then look for tasks afterwards, to see the next one."""
    return any(isinstance(item, FinishItem) and item.successor_queue_id for item in items)


def _claim(
    ledger: Ledger,
    batch: StartBatch,
    request: ClaimRequest,
    first_read: FirstRead | None,
    items: Sequence[Item],
    results: Sequence[Result],
) -> ClaimOutcome:
    if not _all_slots_freed(items, results):
        return _CLAIM_AGAIN
    if ledger.makes_tasks_claimable:
        ledger.flush(is_last=False)  # The newly claimable tasks may come first, so `first_read` is out of date.
        return claims.claim_alongside(ledger, request, batch.grants)
    return claims.claim_alongside(ledger, request, batch.grants, first_read)


def _all_slots_freed(items: Sequence[Item], results: Sequence[Result]) -> bool:
    """Whether every finish has freed its slot, as the claim's limit assumes."""
    finishes = (result for item, result in zip(items, results, strict=True) if isinstance(item, FinishItem))
    return all(result.answer in FREES_SLOT for result in finishes)


def _claim_separately(request: ClaimRequest) -> ClaimOutcome | None:
    try:
        return claims.claim(request, within_seconds=SHARED_SECONDS_MAX)
    except Exception as error:  # The finishes are committed, and their results must be returned.
        log_fallback("claim after finish", error)
        return None
