"""Finishes attempts and claims the next tasks for the same worker, in one transaction.

A durable commit costs the same for both as for one, and a busy worker needs both each time. The rules are those of a
separate finish and claim. If the shared transaction fails they run separately, so that a claim never holds up a finish.
"""

from collections.abc import Sequence

from tasks_app.databases import crash_points
from tasks_app.databases.transactions import CommitOutcomeUnknown, Tx, is_lost, run_transaction
from tasks_app.domain.limits.quotas import RunningLimit
from tasks_app.domain.tasks import attempts, claims
from tasks_app.domain.tasks.claims import ClaimOrder, ClaimOutcome, EmptyReason, Offer
from tasks_app.domain.tasks.transitions import Ledger
from tasks_app.observability import telemetry
from tasks_app.rules.attempt_items import Answer, FinishItem, Result


def finish_and_claim(items: Sequence[FinishItem], order: ClaimOrder) -> tuple[list[Result], ClaimOutcome | None]:
    """The results of `attempts.finish(items, wait=False)` and then of `claims.claim(order)`, or None if the claim
    failed. `order.limit` includes the slots that these attempts free."""
    try:
        results, outcome = _together(items, order)
    except Exception as error:
        if isinstance(error, CommitOutcomeUnknown) or is_lost(error):
            raise
        if isinstance(error, RunningLimit):  # another node took the last permits meanwhile
            return attempts.finish(items, wait=False), _claim_alone(order)
        telemetry.database_failed("a claim beside the end of attempts", error)
        return attempts.finish(items, wait=False), None
    claims.count(outcome)
    return results, outcome


def _together(items: Sequence[FinishItem], order: ClaimOrder) -> tuple[list[Result], ClaimOutcome]:
    unconfirmed: Sequence[Offer] = ()  # looked up if COMMIT gets no reply

    def run(tx: Tx) -> tuple[list[Result], ClaimOutcome]:
        nonlocal unconfirmed
        ledger = Ledger(tx)
        results = attempts.finish_in(ledger, items, wait=False)
        if any(result.answer in (Answer.INVALID, Answer.LOCKED) for result in results):
            # An attempt that did not end keeps its slot.
            outcome = ClaimOutcome((), EmptyReason.NO_WORK, look_again=True)
        else:
            if ledger.changes_resource_keys:
                ledger.flush(is_last=False)  # makes the next waiters of those keys claimable
            outcome = claims.claim_in(ledger, order, wait=False)
        unconfirmed = outcome.offers
        ledger.flush()
        crash_points.point("finish.before_commit")
        return results, outcome

    both = run_transaction(run, on_unknown=lambda: (attempts.finish(items, wait=False), claims.confirmed(unconfirmed)))
    crash_points.point("finish.committed")
    return both


def _claim_alone(order: ClaimOrder) -> ClaimOutcome | None:
    try:
        return claims.claim(order)
    except Exception as error:  # the finish is committed, and its results must be returned
        telemetry.database_failed("a claim after the end of attempts", error)
        return None
