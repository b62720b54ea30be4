"""Claims tasks: reserves the next ones for a worker session, or starts them immediately.

A claim is one transaction, with these steps:

1. Work out how many tasks the limits of the queues and the application allow (`claim_capacity.py`).
2. Read candidates from the claim index, without locks (`claim_candidates.py`). In a queue with fairness keys,
   the keys take turns (`claim_keys.py`).
3. Choose among the candidates with the request's fairness policy (`Allocate` in `claim_types.py`).
4. Lock the chosen tasks with SKIP LOCKED, and assign them to the session (`claim_reservation.py`).
5. Write the changes (`Ledger.flush`). If a counter would exceed its limit, the claim is rolled back and retried.
"""

from collections.abc import Sequence

from tasks_app.databases import crash_points
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.domain.limits.quotas import RunningLimit
from tasks_app.domain.tasks import claim_candidates, claim_reservation
from tasks_app.domain.tasks.claim_capacity import Capacity
from tasks_app.domain.tasks.claim_reservation import ResourcePermits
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
    "record_metrics",
    "recover_offers",
]

_ROUNDS_MAX = 64  # index reads per claim
_TRIES_MAX = 4  # transactions per claim, if it keeps losing the race for the last place under a `max_running`


def claim(request: ClaimRequest) -> ClaimOutcome:
    """Reserves or starts up to `request.limit` tasks for the session, or says why it found none."""
    with telemetry.CLAIM_SECONDS.time():
        outcome = _claim_with_retries(request)
    record_metrics(outcome)
    crash_points.point("claim.committed")
    return outcome


def _claim_with_retries(request: ClaimRequest) -> ClaimOutcome:
    if not request.claimant.handler_refs or not request.queue_ids or request.limit < 1:
        return ClaimOutcome((), EmptyReason.NO_WORK)
    for _ in range(_TRIES_MAX):
        try:
            return _claim_and_commit(request)
        except RunningLimit:
            continue  # Another node reached a `max_running` between our read and our update.
    return ClaimOutcome((), EmptyReason.QUEUE_LIMIT)


def _claim_and_commit(request: ClaimRequest) -> ClaimOutcome:
    offers_of_last_try: Sequence[Offer] = ()  # looked up if COMMIT gets no reply

    def run(tx: Tx) -> ClaimOutcome:
        nonlocal offers_of_last_try
        ledger = Ledger(tx)
        outcome = claim_in(ledger, request)
        offers_of_last_try = outcome.offers
        ledger.flush()
        crash_points.point("claim.before_commit")
        return outcome

    return run_transaction(run, on_unknown=lambda: recover_offers(offers_of_last_try))


def claim_in(ledger: Ledger, request: ClaimRequest, *, wait: bool = True) -> ClaimOutcome:
    """Runs steps 1 to 4 in the caller's transaction. The caller flushes the ledger.

    A chosen task may turn out to be locked, expired or blocked by its resource key. Steps 2 to 4 are then repeated
    without it. With `wait=False`, a task is also skipped if another transaction has locked its resource key.
    """
    capacity, candidates = claim_candidates.read_with_capacity(ledger, request)  # Steps 1 and 2 share a round trip.
    if capacity.remaining < 1:
        return ClaimOutcome((), capacity.reason or EmptyReason.NO_WORK, capacity.retry_at)

    resource_permits = ResourcePermits(ledger.tx, wait=wait)
    offers: list[Offer] = []
    tried: set[str] = set()
    for _ in range(_ROUNDS_MAX):
        # Step 3.
        chosen = request.allocate(candidates, capacity.remaining, capacity.weights, capacity.urgent_left)
        if not chosen:
            break
        tried.update(candidate.task_id for candidate in chosen)

        # Step 4. Each assigned task is subtracted from `capacity`.
        locked = claim_reservation.lock_tasks(ledger.tx, request, chosen)
        resource_permits.lock(locked.unassigned)
        offers += claim_reservation.assign_tasks(ledger, request, locked, capacity, resource_permits)
        if capacity.remaining < 1:
            break

        # Capacity is left. If no candidate was passed over, the queues had no more tasks than were read.
        chose_every_candidate = len(chosen) == len(candidates)
        assigned_every_choice = len(offers) == len(tried)
        if chose_every_candidate and assigned_every_choice:
            break
        candidates = claim_candidates.read(ledger, request, capacity, tried)  # Step 2 again.
    return _outcome(offers, capacity, resource_permits)


def _outcome(offers: Sequence[Offer], capacity: Capacity, resource_permits: ResourcePermits) -> ClaimOutcome:
    """Adds to the offers what the scheduler needs in order to decide when to claim again."""
    reason_if_empty = EmptyReason.KEY_LIMIT if capacity.has_fairness_limits else EmptyReason.NO_WORK
    return ClaimOutcome(
        offers=tuple(offers),
        reason=None if offers else reason_if_empty,
        retry_at=capacity.retry_at if capacity.remaining > 0 else None,  # A full claim was not held back by a rate.
        may_have_more=capacity.may_have_more or resource_permits.skipped_a_resource_key,
        needs_free_slot=capacity.needs_free_slot,
        is_unlimited=not capacity.has_any_limit and not resource_permits.has_resource_keys,
    )


def recover_offers(reserved: Sequence[Offer]) -> ClaimOutcome:
    """Returns the offers that were committed by a claim whose COMMIT got no reply.

    If this lookup fails too, the tasks are recovered when their leases expire.
    """
    # The locking read waits for the lost transaction to end.
    tasks = with_ids(Task, [offer.task.task_id for offer in reserved]).select_for_update()
    present = run_transaction(lambda tx: set(tasks.values_list("attempt_id", flat=True)))
    offers = tuple(offer for offer in reserved if offer.task.attempt_id in present)
    # The lost claim's view of the queues is gone, so the scheduler should claim again.
    return ClaimOutcome(offers, EmptyReason.NO_WORK, may_have_more=True)


def record_metrics(outcome: ClaimOutcome) -> None:
    result = "claimed" if outcome.offers else (outcome.reason or EmptyReason.NO_WORK).value
    telemetry.CLAIMS.labels(result=result).inc()
    telemetry.CLAIMED.inc(len(outcome.offers))
