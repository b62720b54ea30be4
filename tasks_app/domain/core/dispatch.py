"""Commits a tenant's *items* (finishes, releases and starts of tasks), new tasks and a claim together, in a *cycle*.

A transaction costs about the same for one task as for thirty. With plain tasks, it takes one round trip to read, one to
write, and the commit. A claim that takes older tasks needs a third, to lock them. If a cycle fails or waits for a lock,
it is retried in parts, so that no submission, claim or start delays a finish for long.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from tasks_app.databases.transactions import (
    CommitOutcomeUnknown,
    Restart,
    Tx,
    is_lost,
    run_verified_transaction,
    violated,
)
from tasks_app.domain.core.attempts import attempts, starting
from tasks_app.domain.core.attempts.fallbacks import log_fallback
from tasks_app.domain.core.attempts.starting import Grants, StartBatch
from tasks_app.domain.core.claims import claims, index_bookmarks
from tasks_app.domain.core.claims.claims import ClaimOutcome, ClaimRequest, EmptyReason
from tasks_app.domain.core.claims.first_read import FirstRead, plan_first_read
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.submission.intake import Admission, Intake
from tasks_app.domain.core.submission.registry import Unregistered
from tasks_app.domain.core.submission.values import KeyTaken
from tasks_app.domain.limits.queue_limits import of_queues_query
from tasks_app.domain.limits.quotas import RunningLimit
from tasks_app.domain.tenants.credentials import principal_query
from tasks_app.errors import OrbitError
from tasks_app.rules.attempt_items import FREES_SLOT, FinishItem, Item, Result, StartItem

SHARED_SECONDS_MAX = 2.0  # the longest that the lock wait of a start or claim can delay a finish
# An empty outcome that asks the caller for another claim.
_CLAIM_AGAIN = ClaimOutcome((), EmptyReason.NO_WORK, may_have_more=True)


class Cycle(NamedTuple):
    results: list[Result]  # one for each item; LOCKED means that it must be sent again
    claimed: ClaimOutcome | None  # None if there was no claim, or if it failed


class _IntakeFailed(Exception):
    """Ends a cycle that has an intake, which `run_transaction` would otherwise retry. Its cause is the error."""


def run_cycle(items: Sequence[Item], request: ClaimRequest | None = None, intake: Intake | None = None) -> Cycle:
    """Records the items, and claims tasks for `request`, whose `limit` includes the slots that the finishes free.

    An `intake` that comes with items must be plain. It gets its `outcomes` only if the first try commits.
    If starts fail together with other items, this raises, and the caller retries each kind separately.
    """
    if intake is not None and not _adds_hold(items):
        try:
            return _committed(items, _in_one_transaction(items, request, intake))
        except _IntakeFailed as failure:
            if isinstance(error := failure.__cause__, Exception) and not _is_usual_retry(error):
                log_fallback("cycle with new tasks", error)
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
    return _committed(items, cycle)


def _is_usual_retry(error: Exception) -> bool:
    """Whether a submission's own transaction would simply run again after this error."""
    return isinstance(error, KeyTaken | Unregistered) or violated(error, "idempotency_key_unique")


def _committed(items: Sequence[Item], cycle: Cycle) -> Cycle:
    attempts.pass_crash_points(items, "committed")
    if cycle.claimed is not None:
        claims.committed(cycle.claimed)
    return cycle


def _mixes_starts_with_others(items: Sequence[Item]) -> bool:
    starts = sum(isinstance(item, StartItem) for item in items)
    return 0 < starts < len(items)


def _adds_hold(items: Sequence[Item]) -> bool:
    return any(isinstance(item, FinishItem) and item.snooze and item.snooze.hold for item in items)


def _in_one_transaction(items: Sequence[Item], request: ClaimRequest | None, intake: Intake | None = None) -> Cycle:
    def run(tx: Tx) -> Cycle:
        if intake is None:
            return _run(Ledger(tx), items, request)
        try:
            return _run_with_intake(Ledger(tx), items, request, intake)
        except Exception as error:
            if isinstance(error, Restart) or is_lost(error):
                raise
            raise _IntakeFailed from error

    def verify(unconfirmed: Cycle) -> Cycle:
        """After a COMMIT without a reply, repeats the items, which is safe, and looks up which offers exist."""
        if intake is not None:
            intake.is_in_doubt = True
        results = attempts.move(items, wait=False)
        if unconfirmed.claimed is None:
            return Cycle(results, None)
        return Cycle(results, claims.confirm_offers(unconfirmed.claimed))

    return run_verified_transaction(run, on_unknown_commit=verify, within_seconds=SHARED_SECONDS_MAX)


def _run(ledger: Ledger, items: Sequence[Item], request: ClaimRequest | None) -> Cycle:
    first_read = _plan_first_read(ledger.tx, items, request)
    batch, first_read = _lock_and_read(ledger.tx, items, request, first_read)
    return _write(ledger, batch, items, request, first_read)


def _run_with_intake(ledger: Ledger, items: Sequence[Item], request: ClaimRequest | None, intake: Intake) -> Cycle:
    tx = ledger.tx
    first_read = _plan_first_read(tx, items, request) if intake.is_plain else None
    admission = Admission(intake, ledger)
    # An unwritten task needs no round trip to lock it, with which the claim would read its worker's credential.
    starter = None if request is None else request.starter
    consumer_rows = None if starter is None else tx.send_ahead(principal_query(tx, starter.credential_id))
    batch, first_read = _lock_and_read(tx, items, request, first_read)
    if starter is not None and consumer_rows is not None:
        consumers = {starter.credential_id: starting.authorized_consumer(tx, *consumer_rows())}
        batch = replace(batch, grants=Grants(batch.grants.queues, {**consumers, **batch.grants.consumers}))
    admission.add_tasks()
    if not intake.is_plain and not admission.has_accepted:
        raise next(
            outcome for outcome in admission.outcomes if isinstance(outcome, OrbitError)
        )  # This undoes its locks.
    needs_rows = not intake.is_plain or _has_fairness_keys(ledger, batch.grants)
    cycle = _write(ledger, batch, items, request, first_read, writes_before_claim=needs_rows)
    admission.complete()
    tx.after_commit(lambda: intake.outcomes.extend(admission.outcomes))
    return cycle


def _has_fairness_keys(ledger: Ledger, grants: Grants) -> bool:
    """Whether a new task may have to take turns with fairness keys, whose order only the database has."""
    queues = [grants.queues.get(task.queue_id) for task, _ in ledger.unwritten.values()]
    return any(queue is None or queue.has_fairness_keys for queue in queues)


def _plan_first_read(tx: Tx, items: Sequence[Item], request: ClaimRequest | None) -> FirstRead | None:
    return None if request is None or _may_advance_sequence(items) else plan_first_read(tx, request)


def _lock_and_read(
    tx: Tx, items: Sequence[Item], request: ClaimRequest | None, first_read: FirstRead | None
) -> tuple[StartBatch, FirstRead | None]:
    """Locks the items' tasks. The same round trip reads the claim's limits and, if possible, its first candidates."""
    if request is None:
        return attempts.lock(tx, items, wait=False), None
    limits_query = of_queues_query(tx, request.claimant.namespace_id, request.queue_ids)
    if first_read is None:
        return attempts.lock(tx, items, wait=False, claim_queries=[limits_query]), None
    batch = attempts.lock(tx, items, wait=False, claim_queries=[limits_query, *first_read.queries])
    return batch, first_read._replace(results=batch.claim_rows)


def _write(
    ledger: Ledger,
    batch: StartBatch,
    items: Sequence[Item],
    request: ClaimRequest | None,
    first_read: FirstRead | None,
    *,
    writes_before_claim: bool = False,
) -> Cycle:
    results = attempts.move_in(ledger, batch, items)
    if request is None:
        claimed = None
    elif not _all_slots_freed(items, results):
        claimed = _CLAIM_AGAIN
    elif writes_before_claim or ledger.makes_tasks_claimable:
        claimed = _claim_after_writing(ledger, request, batch.grants)
    else:
        claimed = claims.claim_alongside(ledger, request, batch.grants, first_read)
    starting.flush_and_spend(ledger, batch)
    if claimed is not None:
        claims.confirm(ledger.tx, claimed)  # This checks the start rates again.
    attempts.pass_crash_points(items, "before_commit")
    return Cycle(results, claimed)


def _may_advance_sequence(items: Sequence[Item]) -> bool:
    """Whether a task of a sequence finishes. The claim must then look for tasks afterwards, to see the next one."""
    return any(isinstance(item, FinishItem) and item.successor_queue_id for item in items)


def _claim_after_writing(ledger: Ledger, request: ClaimRequest, grants: Grants) -> ClaimOutcome:
    """Reads the index afresh, because the tasks that this transaction makes claimable may come first."""
    # A bookmark may be past the new tasks, and the hints that would move it are sent only after the commit.
    for task, _ in ledger.unwritten.values():
        index_bookmarks.note_ready(task.queue_id, task.task_id)
    ledger.flush(is_last=False)
    return claims.claim_alongside(ledger, request, grants)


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
