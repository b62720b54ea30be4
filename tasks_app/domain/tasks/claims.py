"""Claims tasks: gives the next ones in a queue to a connected worker (a *session*).

A claimed task is reserved until the worker asks to start it. If it is safe to retry, the claim may start it at once.
Either way, the worker receives it as an `Offer`.

One SELECT ... FOR UPDATE cannot share a claim fairly among queues and customers. So a claim reads its candidates
without locks, chooses among them, and then locks only the chosen tasks, with SKIP LOCKED. `claim_index.py` reads
them in order of priority and due time.
"""

from tasks_app.databases import crash_points
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx, run_transaction, run_verified_transaction
from tasks_app.domain.limits.quotas import RunningLimit
from tasks_app.domain.tasks import claim_candidates
from tasks_app.domain.tasks.claim_reservation import ClaimInProgress
from tasks_app.domain.tasks.claim_types import ClaimOutcome, ClaimRequest, EmptyReason, Offer
from tasks_app.domain.tasks.transitions import Ledger
from tasks_app.models import Task
from tasks_app.observability import telemetry

__all__ = [
    "ClaimOutcome",
    "ClaimRequest",
    "EmptyReason",
    "Offer",
    "claim",
    "claim_in",
    "confirm_offers",
    "record_metrics",
]

_ROUNDS_MAX = 64  # how often one claim may read further candidates
_TRANSACTIONS_MAX = 4  # per claim, if it keeps losing the race for the last place under a concurrency limit


def claim(request: ClaimRequest) -> ClaimOutcome:
    """Reserves or starts up to `request.limit` tasks for the session, or says why it found none."""
    with telemetry.CLAIM_SECONDS.time():
        outcome = _claim_and_commit(request)
    record_metrics(outcome)
    crash_points.point("claim.committed")
    return outcome


def _claim_and_commit(request: ClaimRequest) -> ClaimOutcome:
    if request.is_empty:
        return ClaimOutcome(offers=(), reason=EmptyReason.NO_WORK)

    def run(tx: Tx) -> ClaimOutcome:
        ledger = Ledger(tx)
        outcome = claim_in(ledger, request)
        ledger.flush()
        crash_points.point("claim.before_commit")
        return outcome

    for _ in range(_TRANSACTIONS_MAX):
        try:
            return run_verified_transaction(run, on_unknown_commit=confirm_offers)
        except RunningLimit:
            continue  # Another node reached a concurrency limit between our read and the flush.
    return ClaimOutcome(offers=(), reason=EmptyReason.QUEUE_LIMIT)


def claim_in(ledger: Ledger, request: ClaimRequest, *, wait: bool = True) -> ClaimOutcome:
    """Claims in the caller's transaction. `ledger` collects the changes, and the caller writes them with `flush`.

    A *resource key* limits how many tasks use one resource at once. With `wait=False`, a task is skipped if another
    transaction has locked its resource key.
    """
    capacity, candidates = claim_candidates.read_with_capacity(ledger, request)
    if capacity.remaining < 1:  # The queues are paused or at their limits.
        return ClaimOutcome(offers=(), reason=capacity.reason or EmptyReason.NO_WORK, retry_at=capacity.retry_at)

    in_progress = ClaimInProgress(ledger, request, capacity, wait=wait)
    for _ in range(_ROUNDS_MAX):
        chosen = in_progress.choose(candidates)
        if not chosen:
            break
        # Each task becomes RESERVED or RUNNING. One that is locked, expired or blocked by now is skipped.
        in_progress.lock_and_assign(chosen)
        took_every_candidate = len(chosen) == len(candidates) and not in_progress.has_skipped_any_task
        if in_progress.is_full or took_every_candidate:
            break
        candidates = in_progress.read_untried_candidates()
    return in_progress.outcome()


def confirm_offers(unconfirmed: ClaimOutcome) -> ClaimOutcome:
    """After a claim's COMMIT got no reply, returns only the offers that the database has.

    If this lookup fails too, the tasks are recovered when their leases expire.
    """
    # The locking read waits for the lost transaction to end.
    tasks = with_ids(Task, [offer.task.task_id for offer in unconfirmed.offers]).select_for_update()
    present = run_transaction(lambda tx: set(tasks.values_list("attempt_id", flat=True)))
    offers = tuple(offer for offer in unconfirmed.offers if offer.task.attempt_id in present)
    # The lost claim's view of the queues is out of date, so the scheduler should claim again.
    return ClaimOutcome(offers, reason=None if offers else EmptyReason.NO_WORK, may_have_more=True)


def record_metrics(outcome: ClaimOutcome) -> None:
    result = "claimed" if outcome.offers else (outcome.reason or EmptyReason.NO_WORK).value
    telemetry.CLAIMS.labels(result=result).inc()
    telemetry.CLAIMED.inc(len(outcome.offers))
