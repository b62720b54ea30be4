"""Accepts submitted tasks.

Every task is created here, whether it comes from a submit, a batch, a replay or a plan. The caller gets a receipt only
after the commit. Nothing is written for a refused submission. `Unavailable` means that the connection was lost during
the commit, so the task may or may not exist.
"""

from collections.abc import Sequence
from contextlib import closing
from functools import partial

from tasks_app.databases import crash_points
from tasks_app.databases.transactions import UNAVAILABLE_ERRORS, CommitOutcomeUnknown, Tx, run_insert_transaction
from tasks_app.domain.core.records.references import reference_of
from tasks_app.domain.core.submission import admission, inserts, registry
from tasks_app.domain.core.submission.immediate_claim import ClaimFailed, ImmediateClaim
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
from tasks_app.domain.merging import merged_calls
from tasks_app.domain.merging.merged_calls import MergingCall
from tasks_app.domain.sequences import sequence_places
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import IdempotencyConflict, OrbitError, PermissionDenied, Unauthenticated, Unavailable
from tasks_app.limits import PAYLOAD_BYTES_MAX
from tasks_app.observability import telemetry

__all__ = ["Accepted", "IfHeld", "Outcome", "Receipt", "Submission", "accept", "accept_some"]


def accept(principal: Principal, submission: Submission) -> Accepted:
    (outcome,) = accept_some(principal, [submission])
    if isinstance(outcome, OrbitError):
        raise outcome
    return outcome


def accept_some(
    principal: Principal, submissions: Sequence[Submission], hooks: BatchHooks | None = None
) -> list[Outcome]:
    """Handles as many submissions as fit into one transaction, and returns `Accepted` or an error for each of those.

    It handles at least the first, but large payloads, a repeated key, a nearly full queue or a refusal in a sequence
    can make it stop early. A database error is raised, because it says nothing about any single submission.
    """
    candidates = admission.to_candidates(principal, _prefix_that_fits(submissions))
    with closing(ImmediateClaim()) as claim:
        try:
            outcomes = _accept_with_retries(principal, candidates, hooks, claim)
        except CommitOutcomeUnknown:
            outcomes = _resolve_unknown_commit(principal, candidates, hooks)
            claim.resolve_unknown_commit()
    if _any_accepted(outcomes):
        crash_points.point("accept.committed")
    _record_metrics(outcomes)
    return outcomes


def _accept_in(
    tx: Tx,
    principal: Principal,
    candidates: Sequence[Candidate],
    hooks: BatchHooks | None,
    claim: ImmediateClaim | None,
) -> list[Outcome]:
    snapshot = admission.read_snapshot(tx, principal, candidates)
    outcomes, new_tasks = admission.admit(tx, snapshot, candidates)
    snapshot.unique_keys.store(tx, principal.namespace_id, principal.policy)
    if new_tasks:
        if hooks is None:
            inserts.write_tasks(tx, snapshot, new_tasks, claim)
        else:
            hooks.before_insert(tx, new_tasks)
            inserts.write_tasks(tx, snapshot, new_tasks, None)  # The second hook may still change the tasks.
            hooks.after_insert(tx, new_tasks)
        crash_points.point("accept.before_commit")
    merged_calls.record(tx, principal.namespace_id, _merging_calls(snapshot))
    if not _any_accepted(outcomes):
        tx.set_rollback()  # The `before_insert` hook of a refused replay or plan may have written rows.
    return outcomes


def _merging_calls(snapshot: admission.Snapshot) -> list[MergingCall]:
    joining = [
        MergingCall(receipt.task_id, receipt.task_id, reference_of(key), submission.request.tags)
        for key, (submission, receipt) in snapshot.unique_keys.joined.items()
    ]
    return snapshot.debounce_groups.merging_calls + joining


def _accept_with_retries(
    principal: Principal, candidates: Sequence[Candidate], hooks: BatchHooks | None, claim: ImmediateClaim | None = None
) -> list[Outcome]:
    while True:
        transaction = partial(_accept_in, principal=principal, candidates=candidates, hooks=hooks, claim=claim)
        try:
            # If a concurrent request commits the same key first, our insert fails. A retry then finds its row.
            return run_insert_transaction(transaction, unique="idempotency_key_unique")
        except KeyTaken:
            continue
        except ClaimFailed:
            continue
        except registry.Unregistered as missing:
            registry.register(principal.namespace_id, missing.handlers, missing.resource_keys)
        except OrbitError as refusal:  # The credential is invalid, or a concurrent request has used up a quota.
            if len(candidates) == 1:
                return [refusal]
            candidates = candidates[:1]  # The first may still fit.


def _resolve_unknown_commit(
    principal: Principal, candidates: Sequence[Candidate], hooks: BatchHooks | None
) -> list[Outcome]:
    """Submits all candidates again after a COMMIT got no reply. If that commit took effect, they are now duplicates.

    The read of their idempotency keys waits for the lost transaction to end.
    """
    outcomes: list[Outcome] = []
    while remaining := _unresolved(candidates, outcomes):
        try:
            outcomes += _accept_with_retries(principal, remaining, hooks)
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
