"""Claims tasks: gives the next ones in a queue to a connected worker.

In one *round*, a claim reads candidates, orders them, and locks and assigns the first free ones. Another follows if a
task turns out to be expired or blocked, or if others have locked more tasks than were read.
"""

import time

from django.conf import settings

from tasks_app.databases import crash_points
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import TRANSACTION_SECONDS_MAX, Tx, run_transaction, run_verified_transaction
from tasks_app.domain.core.attempts.starting import Grants
from tasks_app.domain.core.claims import candidates as claim_candidates
from tasks_app.domain.core.claims import lookahead, start_budgets
from tasks_app.domain.core.claims.candidates import FirstRead
from tasks_app.domain.core.claims.selection import Selection
from tasks_app.domain.core.claims.values import ClaimOutcome, ClaimRequest, EmptyReason, Offer
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.limits.quotas import RunningLimit
from tasks_app.models import Task
from tasks_app.observability import telemetry

__all__ = [
    "ClaimOutcome",
    "ClaimRequest",
    "EmptyReason",
    "Offer",
    "claim",
    "claim_alongside",
    "committed",
    "confirm",
    "confirm_offers",
]

_ROUNDS_MAX = 64  # per transaction
# A reservation's time runs from the start of its claim, so no further round begins after this share of it.
_RESERVATION_SHARE_MAX = 0.1
_TRANSACTIONS_MAX = 4  # if it keeps losing the race for the last permit


def claim(request: ClaimRequest, *, within_seconds: float = TRANSACTION_SECONDS_MAX) -> ClaimOutcome:
    with telemetry.CLAIM_SECONDS.time():
        outcome = _claim_with_retries(request, within_seconds)
    committed(outcome)
    return outcome


def claim_alongside(
    ledger: Ledger, request: ClaimRequest, grants: Grants, first: FirstRead | None = None
) -> ClaimOutcome:
    """Claims in a transaction that has other work. The caller flushes, then calls `confirm` and `committed`."""
    return _claim_in(ledger, request, grants, first, wait_for_resource_keys=False)


def _claim_in(
    ledger: Ledger, request: ClaimRequest, grants: Grants, first: FirstRead | None, *, wait_for_resource_keys: bool
) -> ClaimOutcome:
    ends_at = time.monotonic() + _RESERVATION_SHARE_MAX * settings.ORBIT.reservation_ms / 1000
    capacity, seeks, candidates = claim_candidates.read_with_capacity(ledger, request, grants, first)
    if capacity.remaining < 1:
        return ClaimOutcome(offers=(), reason=capacity.reason or EmptyReason.NO_WORK, retry_at=capacity.retry_at)

    selection = Selection(ledger, request, grants, capacity, seeks, wait_for_resource_keys=wait_for_resource_keys)
    selection.limit_to_share(candidates)
    for round_number in range(_ROUNDS_MAX):
        may_stop_early = bool(selection.offers) or round_number > 1
        if may_stop_early and time.monotonic() >= ends_at:
            capacity.may_have_more = True
            break
        if selection.postpone_for_crash_isolation():
            continue
        if round_number > 0:
            candidates = selection.read_again()
        round_result = selection.take(candidates)
        if selection.is_complete_after(round_result):
            break
    lookahead.remember(request, len(capacity.contention.passed))
    return selection.outcome()


def _claim_with_retries(request: ClaimRequest, within_seconds: float) -> ClaimOutcome:
    # A speculative claim expects no work, so a plain read may save the transaction.
    if request.is_empty or (request.is_speculative and not claim_candidates.has_ready_tasks(request.queue_ids)):
        return ClaimOutcome(offers=(), reason=EmptyReason.NO_WORK)

    def run(tx: Tx) -> ClaimOutcome:
        ledger = Ledger(tx)
        outcome = _claim_in(ledger, request, Grants(), first=None, wait_for_resource_keys=True)
        ledger.flush()
        confirm(tx, outcome)
        return outcome

    for _ in range(_TRANSACTIONS_MAX):
        try:
            return run_verified_transaction(run, on_unknown_commit=confirm_offers, within_seconds=within_seconds)
        except RunningLimit:
            continue  # Another server has reached the limit since it was read.
    return ClaimOutcome(offers=(), reason=EmptyReason.QUEUE_LIMIT)


def confirm(tx: Tx, outcome: ClaimOutcome) -> None:
    """Checks the start rates again, just before the commit. Raises RunningLimit."""
    start_budgets.confirm(tx, outcome)
    crash_points.point("claim.before_commit")


def confirm_offers(unconfirmed: ClaimOutcome) -> ClaimOutcome:
    """Returns the offers that the database has, after a claim's COMMIT got no reply."""
    # The locking read waits for the lost transaction to end.
    tasks = with_ids(Task, [offer.task.task_id for offer in unconfirmed.offers]).order_by("pk").select_for_update()
    present = run_transaction(lambda tx: set(tasks.values_list("attempt_id", flat=True)))
    offers = tuple(offer for offer in unconfirmed.offers if offer.task.attempt_id in present)
    # The lost claim's view of the queues is out of date.
    return ClaimOutcome(offers, reason=None if offers else EmptyReason.NO_WORK, may_have_more=True)


def committed(outcome: ClaimOutcome) -> None:
    """Records the metrics of a committed claim."""
    result = "claimed" if outcome.offers else (outcome.reason or EmptyReason.NO_WORK).value
    telemetry.CLAIMS.labels(result=result).inc()
    telemetry.CLAIMED.inc(len(outcome.offers))
    crash_points.point("claim.committed")
