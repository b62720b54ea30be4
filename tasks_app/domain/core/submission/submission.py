"""Accepts submitted tasks, singly or in a batch with one verdict for each item.

Every task is created here, whether it comes from a submit, a batch, a replay or a plan. The caller gets a receipt only
after the commit. Nothing is written for a refused submission. `Unavailable` means that the task may or may not exist,
as when the connection was lost during the commit.

A batch's items share transactions. If a transaction fails, the remaining items are retried singly to find the cause.
A caller can add its own work to each transaction with `BatchHooks` or `on_accept`.

Tasks that a worker on this server awaits are accepted in a cycle (`core/dispatch.py`), which also claims them. If the
cycle fails, they get a transaction of their own, like all others.
"""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from functools import partial
from typing import Final, Self

from tasks_app.databases import crash_points
from tasks_app.databases.transactions import (
    UNAVAILABLE_ERRORS,
    CommitOutcomeUnknown,
    Tx,
    is_database_unavailable,
    run_insert_transaction,
    seconds_left,
    transaction_deadline,
)
from tasks_app.domain.core.attempts.fallbacks import log_fallback
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.submission import admission, registry
from tasks_app.domain.core.submission.intake import Admission, Intake, OnAccept
from tasks_app.domain.core.submission.values import (
    Accepted,
    BatchHooks,
    Candidate,
    IfHeld,
    KeyTaken,
    Outcome,
    Receipt,
    Submission,
)
from tasks_app.domain.sequences import sequence_places
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import IdempotencyConflict, OrbitError, PermissionDenied, Unauthenticated, Unavailable
from tasks_app.limits import PAYLOAD_BYTES_MAX
from tasks_app.observability import telemetry

__all__ = ["Accepted", "IfHeld", "Outcome", "Receipt", "Submission", "accept", "accept_some"]

# Callers report this for NOT_ATTEMPTED.
STOPPED_CODE: Final = "BATCH_STOPPED"
STOPPED_MESSAGE: Final = "not tried in this request; send the item again with the same key and content"


# Each takes an intake, and returns once a cycle has handled it, or at once if no worker awaits its tasks.
_cycles: list[Callable[[Intake], None]] = []


def subscribe(run_in_cycle: Callable[[Intake], None]) -> Callable[[], None]:
    """Lets a server's cycles accept tasks. Call the result to unsubscribe."""
    _cycles.append(run_in_cycle)
    return lambda: _cycles.remove(run_in_cycle)


def accept(principal: Principal, submission: Submission) -> Accepted:
    (outcome,) = accept_some(principal, [submission])
    if isinstance(outcome, OrbitError):
        raise outcome
    return outcome


def accept_some(
    principal: Principal,
    submissions: Sequence[Submission],
    hooks: BatchHooks | None = None,
    *,
    on_accept: OnAccept | None = None,
) -> list[Outcome]:
    """Handles as many submissions as fit into one transaction, and returns `Accepted` or an error for each of those.

    It handles at least the first, but large payloads, a repeated key, a nearly full queue or a refusal in a sequence
    can make it stop early. A database error is raised, because it says nothing about any single submission.

    `on_accept` runs in only one try of the transaction, so that its writes cannot make the submissions fail for good.
    """
    candidates = admission.to_candidates(principal, _prefix_that_fits(submissions))
    try:
        outcomes = _accept(Intake(principal, candidates, hooks, on_accept))
    except CommitOutcomeUnknown:
        outcomes = _resolve_unknown_commit(principal, candidates, hooks)
    if _any_accepted(outcomes):
        crash_points.point("accept.committed")  # Tests can kill the process here.
    _record_metrics(outcomes)
    return outcomes


def _accept(intake: Intake) -> list[Outcome]:
    for run_in_cycle in tuple(_cycles):
        run_in_cycle(intake)
        if intake.is_in_doubt:
            raise CommitOutcomeUnknown("the COMMIT of a cycle got no reply")
        if intake.outcomes:
            return intake.outcomes
    return _accept_with_retries(intake)


def _accept_in(intake: Intake, tx: Tx) -> list[Outcome]:
    ledger = Ledger(tx)
    admitted = Admission(intake, ledger)
    admitted.add_tasks()
    if admitted.new_tasks:
        ledger.flush()
    admitted.complete()
    if not admitted.has_accepted:
        tx.set_rollback()  # The `before_insert` hook of a refused replay or plan may have written rows.
    return admitted.outcomes


def _accept_with_retries(intake: Intake) -> list[Outcome]:
    while True:
        try:
            # If a concurrent request commits the same key first, our insert fails. A retry then finds its row.
            return run_insert_transaction(partial(_accept_in, intake), unique="idempotency_key_unique")
        except KeyTaken:  # The retry finds the other request's key.
            continue
        except registry.Unregistered as missing:  # A handler or resource key has no ref yet.
            registry.register(intake.principal.namespace_id, missing.handlers, missing.resource_keys)
        except OrbitError as refusal:  # The credential is invalid, or a concurrent request has used up a quota.
            if len(intake.candidates) == 1:
                return [refusal]
            intake = replace(intake, candidates=intake.candidates[:1])  # The first may still fit.


def _resolve_unknown_commit(
    principal: Principal, candidates: Sequence[Candidate], hooks: BatchHooks | None
) -> list[Outcome]:
    """Submits all candidates again after a COMMIT got no reply. If that commit took effect, they are now duplicates.

    The read of their idempotency keys waits for the lost transaction to end.
    """
    outcomes: list[Outcome] = []
    while remaining := _unresolved(candidates, outcomes):
        try:
            outcomes += _accept_with_retries(Intake(principal, remaining, hooks))
        except UNAVAILABLE_ERRORS:
            outcomes += [Unavailable() for _ in remaining]
    # If the caller has lost access meanwhile, its task may exist, so a refusal would be wrong.
    lost_access = (Unauthenticated, PermissionDenied)
    return [Unavailable() if isinstance(outcome, lost_access) else outcome for outcome in outcomes]


def _unresolved(candidates: Sequence[Candidate], outcomes: Sequence[Outcome]) -> list[Candidate]:
    """Returns the candidates without an outcome, up to the first that would overtake a refused one of its sequence."""
    # A conflict does not count as a refusal here, because its idempotency key already has a task.
    refused = [
        candidate.submission
        for candidate, outcome in zip(candidates, outcomes, strict=False)
        if not isinstance(outcome, Accepted | IdempotencyConflict)
    ]
    unresolved = []
    for candidate in candidates[len(outcomes) :]:
        if sequence_places.follows_refusal(candidate.submission, refused):
            break
        unresolved.append(candidate)
    return unresolved


def _any_accepted(outcomes: Sequence[Outcome]) -> bool:
    return any(isinstance(outcome, Accepted) for outcome in outcomes)


def _prefix_that_fits(submissions: Sequence[Submission]) -> Sequence[Submission]:
    size = 0
    for count, submission in enumerate(submissions):
        size += len(submission.request.payload.encode("utf-8"))
        if count > 0 and size > PAYLOAD_BYTES_MAX:
            return submissions[:count]
    return submissions


def _record_metrics(outcomes: Sequence[Outcome]) -> None:
    for outcome in outcomes:
        if isinstance(outcome, Accepted):
            telemetry.ACCEPTED.labels(deduplicated=str(outcome.receipt.deduplicated).lower()).inc()
        elif not isinstance(outcome, Unavailable):  # That task may exist, so it does not count as rejected.
            telemetry.REJECTED.labels(code=outcome.code).inc()


class Verdict(Enum):
    ACCEPTED = "ACCEPTED"
    REJECTED = "REJECTED"  # nothing was added; the batch continues
    UNKNOWN = "UNKNOWN"  # the task may or may not exist; ends the batch
    NOT_ATTEMPTED = "NOT_ATTEMPTED"  # the batch had ended: an unknown outcome, an invalid credential, or a timeout


@dataclass(frozen=True, slots=True)
class ItemResult:
    verdict: Verdict
    receipt: Receipt | None = None
    error: OrbitError | None = None

    @classmethod
    def of(cls, outcome: Receipt | OrbitError) -> Self:
        if isinstance(outcome, Receipt):
            return cls(Verdict.ACCEPTED, receipt=outcome)
        return cls(Verdict.UNKNOWN if isinstance(outcome, Unavailable) else Verdict.REJECTED, error=outcome)

    @property
    def ends_batch(self) -> bool:
        return isinstance(self.error, Unavailable | Unauthenticated)


NOT_ATTEMPTED: Final = ItemResult(Verdict.NOT_ATTEMPTED)


def accept_all(
    principal: Principal,
    submissions: Sequence[Submission],
    *,
    is_over: Callable[[], bool],
    on_accept: OnAccept | None = None,
) -> list[ItemResult]:
    """Returns one result per submission, in order. Between transactions, `is_over` says whether to stop early.

    Never raises, which would hide what was committed before: an internal error ends the batch as UNKNOWN.
    """
    results: list[ItemResult] = []
    one_by_one = False
    while len(results) < len(submissions):
        if any(result.ends_batch for result in results) or is_over():
            break
        remaining = sequence_places.remaining_items(submissions, [result.error for result in results])
        group = remaining[:1] if one_by_one else remaining
        try:
            outcomes = _accept_group(principal, group, on_accept)
        except Exception as error:
            if (len(group) > 1 or on_accept is not None) and not is_over():
                log_fallback("batch", error)
                one_by_one = on_accept is None  # Its writes are the first suspect.
                on_accept = None
                continue
            telemetry.batch_item_failed(error, is_outage=is_database_unavailable(error))
            outcomes = [Unavailable()]
        for outcome in outcomes:
            results.append(ItemResult.of(outcome if isinstance(outcome, OrbitError) else outcome.receipt))
    return results + [NOT_ATTEMPTED] * (len(submissions) - len(results))


def _accept_group(principal: Principal, group: Sequence[Submission], on_accept: OnAccept | None) -> list[Outcome]:
    if len(group) == 1:
        return accept_some(principal, group, on_accept=on_accept)
    # The shared transaction gets only half of the time. If one item waits for a lock until then, the other half remains
    # to accept the items before it one by one.
    with transaction_deadline(time.monotonic() + seconds_left() / 2):
        return accept_some(principal, group, on_accept=on_accept)
