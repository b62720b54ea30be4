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
from tasks_app.domain.tasks.claim_candidates import claimable, queues_with_work
from tasks_app.domain.tasks.claim_capacity import Capacity
from tasks_app.domain.tasks.claim_types import Candidate, ClaimOutcome, ClaimRequest, EmptyReason, Offer, in_order
from tasks_app.domain.tasks.transitions import Ledger
from tasks_app.models import Task
from tasks_app.observability import telemetry

__all__ = [
    "Candidate",
    "ClaimRequest",
    "ClaimOutcome",
    "EmptyReason",
    "Offer",
    "claim",
    "claim_in",
    "claimable",
    "in_order",
    "queues_with_work",
    "record_metrics",
    "recover_offers",
]

_ROUNDS_MAX = 64  # index reads per claim
_TRIES_MAX = 4  # transactions per claim, if it keeps losing the race for the last permit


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
            continue  # Another node took the last permits between our read and our update.
    return ClaimOutcome((), EmptyReason.QUEUE_LIMIT)


def _claim_and_commit(request: ClaimRequest) -> ClaimOutcome:
    unconfirmed: Sequence[Offer] = ()  # looked up if COMMIT gets no reply

    def run(tx: Tx) -> ClaimOutcome:
        nonlocal unconfirmed
        ledger = Ledger(tx)
        outcome = claim_in(ledger, request)
        unconfirmed = outcome.offers
        ledger.flush()
        crash_points.point("claim.before_commit")
        return outcome

    return run_transaction(run, on_unknown=lambda: recover_offers(unconfirmed))


def claim_in(ledger: Ledger, request: ClaimRequest, *, wait: bool = True) -> ClaimOutcome:
    """Runs steps 1 to 4 in the caller's transaction. The caller flushes the ledger.

    A chosen task may turn out to be locked, expired or blocked by its resource key. Steps 2 to 4 are then repeated
    without it. With `wait=False`, a task is also skipped if another transaction has locked its resource key.
    """
    capacity, candidates = claim_candidates.read_with_capacity(ledger, request)  # Steps 1 and 2 share a round trip.
    if capacity.total < 1:
        return ClaimOutcome((), capacity.reason or EmptyReason.NO_WORK, capacity.retry_at)

    permits = claim_reservation.ResourcePermits(ledger.tx, wait=wait)
    offers: list[Offer] = []
    tried: set[str] = set()
    for _ in range(_ROUNDS_MAX):
        # Step 3.
        chosen = request.allocate(candidates, capacity.total, capacity.weights, capacity.urgent_left)
        if not chosen:
            break
        tried.update(candidate.task_id for candidate in chosen)

        # Step 4. Each assigned task is subtracted from `capacity`.
        locked = claim_reservation.lock_tasks(ledger.tx, request, chosen)
        permits.lock(locked.offers)
        offers += claim_reservation.assign_tasks(ledger, request, locked, capacity, permits)

        # Each read is limited, so more tasks may be waiting behind a candidate that was skipped.
        nothing_skipped = len(offers) == len(tried)
        queues_are_empty = nothing_skipped and len(chosen) == len(candidates)
        if capacity.total < 1 or queues_are_empty:
            break
        candidates = claim_candidates.read(ledger, request, capacity, tried)  # Step 2 again.
    return _outcome(offers, capacity, permits)


def _outcome(offers: Sequence[Offer], capacity: Capacity, permits: claim_reservation.ResourcePermits) -> ClaimOutcome:
    """Adds to the offers what the scheduler needs in order to decide when to claim again."""
    has_fairness_limits = capacity.has_held_keys or bool(capacity.scarce_keys)
    has_any_limit = capacity.has_max_running or capacity.has_start_rate or has_fairness_limits
    empty_reason = EmptyReason.KEY_LIMIT if has_fairness_limits else EmptyReason.NO_WORK
    was_cut_short = capacity.total > 0
    return ClaimOutcome(
        offers=tuple(offers),
        reason=None if offers else empty_reason,
        retry_at=capacity.retry_at if was_cut_short else None,
        may_have_more=capacity.may_have_more or permits.skipped_a_resource_key,
        needs_free_slot=capacity.needs_free_slot,
        is_unlimited=not has_any_limit and not permits.has_resource_keys,
    )


def recover_offers(reserved: Sequence[Offer]) -> ClaimOutcome:
    """Returns the offers that were committed by a claim whose COMMIT got no reply.

    If this lookup fails too, the tasks are recovered when their leases expire.
    """
    # The locking read waits for the lost transaction to end.
    tasks = with_ids(Task, [offer.task.task_id for offer in reserved]).select_for_update()
    present = run_transaction(lambda tx: set(tasks.values_list("attempt_id", flat=True)))
    offers = tuple(offer for offer in reserved if offer.task.attempt_id in present)
    return ClaimOutcome(offers, EmptyReason.NO_WORK, may_have_more=True)


def record_metrics(outcome: ClaimOutcome) -> None:
    result = "claimed" if outcome.offers else (outcome.reason or EmptyReason.NO_WORK).value
    telemetry.CLAIMS.labels(result=result).inc()
    telemetry.CLAIMED.inc(len(outcome.offers))
