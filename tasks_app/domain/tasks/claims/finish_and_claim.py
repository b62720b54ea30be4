"""Finishes attempts and claims the next tasks for the same worker, in one transaction.

A durable commit costs the same for both as for one, and a busy worker needs both each time. The rules are those of a
separate finish and claim. If the shared transaction fails they run separately, so that a claim never holds up a finish.
"""

from collections.abc import Sequence

from tasks_app.databases import crash_points
from tasks_app.databases.transactions import CommitOutcomeUnknown, Tx, is_lost, run_verified_transaction
from tasks_app.domain.limits.quotas import RunningLimit
from tasks_app.domain.tasks.attempts import attempts
from tasks_app.domain.tasks.claims import claims, start_budgets
from tasks_app.domain.tasks.claims.claims import ClaimOutcome, ClaimRequest, EmptyReason
from tasks_app.domain.tasks.transitions import Ledger
from tasks_app.observability import telemetry
from tasks_app.rules.attempt_items import Answer, FinishItem, Result


def finish_and_claim(items: Sequence[FinishItem], request: ClaimRequest) -> tuple[list[Result], ClaimOutcome | None]:
    """Returns the results of `attempts.finish(items, wait=False)` and the outcome of `claims.claim(request)`.

    The outcome is None if the claim failed. `request.limit` includes the slots that these attempts free.
    """
    try:
        results, outcome = _in_one_transaction(items, request)
    except Exception as error:
        if isinstance(error, CommitOutcomeUnknown) or is_lost(error):
            raise
        if isinstance(error, RunningLimit):  # another node took the last permits meanwhile
            return attempts.finish(items, wait=False), _claim_separately(request)
        telemetry.database_failed("combined finish and claim", error)
        return attempts.finish(items, wait=False), None
    claims.record_metrics(outcome)
    return results, outcome


def _in_one_transaction(items: Sequence[FinishItem], request: ClaimRequest) -> tuple[list[Result], ClaimOutcome]:
    def run(tx: Tx) -> tuple[list[Result], ClaimOutcome]:
        ledger = Ledger(tx)
        results = attempts.finish_in(ledger, items, wait=False)
        outcome = _claim_freed_slots(ledger, request, results)
        ledger.flush()
        start_budgets.confirm(tx, outcome)
        crash_points.point("finish.before_commit")
        return results, outcome

    def verify(unconfirmed: tuple[list[Result], ClaimOutcome]) -> tuple[list[Result], ClaimOutcome]:
        _, claimed = unconfirmed
        return attempts.finish(items, wait=False), claims.confirm_offers(claimed)

    results, outcome = run_verified_transaction(run, on_unknown_commit=verify)
    crash_points.point("finish.committed")
    return results, outcome


def _claim_freed_slots(ledger: Ledger, request: ClaimRequest, finished: Sequence[Result]) -> ClaimOutcome:
    if any(result.answer in (Answer.INVALID, Answer.LOCKED) for result in finished):
        # An attempt that did not end keeps its slot, so `request.limit` is too high.
        return ClaimOutcome((), EmptyReason.NO_WORK, may_have_more=True)
    if ledger.changes_resource_keys:
        ledger.flush(is_last=False)  # makes the next waiters of those keys claimable
    return claims.claim_in(ledger, request, wait_for_resource_keys=False)


def _claim_separately(request: ClaimRequest) -> ClaimOutcome | None:
    try:
        return claims.claim(request)
    except Exception as error:  # the finish is committed, and its results must be returned
        telemetry.database_failed("claim after finish", error)
        return None
