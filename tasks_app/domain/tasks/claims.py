"""Claims tasks: gives the next ones in a queue to a connected worker (a *session*).

A claimed task is reserved until the worker asks to start it. If it is safe to retry, the claim may start it at once.
Either way, the worker receives it as an `Offer`. A claim is one transaction, with these steps:

1. Read how many tasks the limits allow, and the next tasks of the queues, without locks (`claim_candidates.py`).
   `claim_index.py` has the query that puts them in order.
2. Choose among those candidates with the request's fairness policy (`ClaimRequest.allocate`).
3. Lock the chosen tasks with SKIP LOCKED, and assign them to the session (`claim_reservation.py`).
4. Write the changes. If a counter of running tasks would exceed its limit, the claim is rolled back and retried.
"""

from tasks_app.databases import crash_points
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx, run_transaction, run_verified_transaction
from tasks_app.domain.limits.quotas import RunningLimit
from tasks_app.domain.tasks import claim_candidates
from tasks_app.domain.tasks.claim_reservation import Reservation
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
    "committed_part",
    "record_metrics",
]

_ROUNDS_MAX = 64  # how often one claim may repeat steps 1 to 3
_TRANSACTIONS_MAX = 4  # per claim, if it keeps losing the race for the last place under a `max_running`


def claim(request: ClaimRequest) -> ClaimOutcome:
    """Reserves or starts up to `request.limit` tasks for the session, or says why it found none."""
    with telemetry.CLAIM_SECONDS.time():
        outcome = _claim_with_retries(request)
    record_metrics(outcome)
    crash_points.point("claim.committed")
    return outcome


def _claim_with_retries(request: ClaimRequest) -> ClaimOutcome:
    if request.is_empty:
        return ClaimOutcome(offers=(), reason=EmptyReason.NO_WORK)
    for _ in range(_TRANSACTIONS_MAX):
        try:
            return run_verified_transaction(lambda tx: _claim_and_write(tx, request), on_unknown_commit=committed_part)
        except RunningLimit:
            continue  # Another node reached a `max_running` between our read and our update.
    return ClaimOutcome(offers=(), reason=EmptyReason.QUEUE_LIMIT)


def _claim_and_write(tx: Tx, request: ClaimRequest) -> ClaimOutcome:
    ledger = Ledger(tx)
    outcome = claim_in(ledger, request)
    ledger.flush()  # Step 4. It raises RunningLimit if a queue, application or fairness key would exceed its limit.
    crash_points.point("claim.before_commit")
    return outcome


def claim_in(ledger: Ledger, request: ClaimRequest, *, wait: bool = True) -> ClaimOutcome:
    """Runs steps 1 to 3 in the caller's transaction. `ledger` collects the changes, and the caller writes them.

    With `wait=False`, a task is skipped if another transaction has locked its resource key.
    """
    capacity, candidates = claim_candidates.read_with_capacity(ledger, request)  # Step 1.
    if capacity.remaining < 1:
        return ClaimOutcome(offers=(), reason=capacity.reason or EmptyReason.NO_WORK, retry_at=capacity.retry_at)

    reservation = Reservation(ledger, request, capacity, wait=wait)
    for _ in range(_ROUNDS_MAX):
        # Step 2. By default, the policy takes the candidates in order (`claim_types.in_order`).
        chosen = request.allocate(candidates, capacity.remaining, capacity.weights, capacity.urgent_left)
        if not chosen:
            break
        reservation.lock_and_assign(chosen)  # Step 3. It reduces `capacity`.

        is_full = capacity.remaining < 1
        took_every_candidate = len(chosen) == len(candidates) and not reservation.skipped_a_task
        if is_full or took_every_candidate:
            break
        # Step 1 took no locks, so a chosen task may have been locked, expired or blocked. Read the tasks behind them.
        candidates = claim_candidates.read(ledger, request, capacity, reservation.tried)
    return reservation.outcome()


def committed_part(unconfirmed: ClaimOutcome) -> ClaimOutcome:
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
