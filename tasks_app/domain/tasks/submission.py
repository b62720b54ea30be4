"""Accepts submitted tasks.

Every way to create a task (submit, batch item, replay, plan firing) goes through `accept_some`, and `_accept_in` lists
the steps of its transaction. The transaction returns an outcome for each submission: a receipt, or the error that
refuses it. The caller gets them only after the commit.

- `admission.py` has the rules that accept or refuse a submission.
- `bursts.py` finds and cancels the task that a debounced submission replaces. A burst is the tasks of one debounce key.
- `duplicates.py` looks up idempotency keys.
- `inserts.py` writes the rows.
"""

from collections.abc import Sequence
from functools import partial

from django.db import IntegrityError

from tasks_app import errors
from tasks_app.databases import crash_points
from tasks_app.databases.transactions import CommitOutcomeUnknown, Tx, run_transaction, violated
from tasks_app.domain.tasks import admission, duplicates, inserts, registry
from tasks_app.domain.tasks.duplicates import find_receipt
from tasks_app.domain.tasks.submission_types import Accepted, Candidate, NewTask, Outcome, Receipt, Submission
from tasks_app.domain.tasks.transitions import Ledger
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import OrbitError
from tasks_app.limits import PAYLOAD_BYTES_MAX
from tasks_app.observability import telemetry
from tasks_app.rules.submission_request import semantic_fault

__all__ = ["Accepted", "Outcome", "Receipt", "Submission", "accept", "accept_some", "find_receipt"]


class _KeyTaken(Exception):
    """A concurrent request committed one of the idempotency or debounce keys. The next transaction will find it."""


def accept(principal: Principal, submission: Submission) -> Accepted:
    """Accepts a task, or returns the earlier receipt if its idempotency key is known.

    Two concurrent calls with the same key create one task: the second waits for the first, and creates the task only if
    the first rolls back. Raises a domain error for a refusal (nothing is written), and Unavailable if the outcome is
    unknown.
    """
    (outcome,) = accept_some(principal, [submission])
    if isinstance(outcome, OrbitError):
        raise outcome
    return outcome


def accept_some(principal: Principal, submissions: Sequence[Submission]) -> list[Outcome]:
    """Accepts the first submissions, at least one, in one transaction, and returns an outcome for each of those.

    It stops when the payloads would not fit into one packet, or when an outcome depends on an earlier one (a repeated
    key, or a quota that is nearly used up). Call it again with the rest.

    All submissions must have the same operation. One with a `before_rows` hook (a replay or a plan firing) must be the
    only one. A database error is raised, because it says nothing about any single submission.
    """
    # Validation errors are reported later, so that a duplicate still gets its receipt.
    candidates = [
        Candidate(submission, validation_error=semantic_fault(submission.request, principal.policy))
        for submission in _prefix_that_fits(submissions)
    ]
    try:
        outcomes = _accept_with_retries(principal, candidates)
    except CommitOutcomeUnknown:
        return [errors.Unavailable() for _ in candidates]
    _record_metrics(outcomes)
    return outcomes


def _prefix_that_fits(submissions: Sequence[Submission]) -> Sequence[Submission]:
    """Returns the first submissions whose payloads together are within the size limit of a single payload."""
    size = 0
    for count, submission in enumerate(submissions):
        size += len(submission.request.payload.encode("utf-8"))
        if count and size > PAYLOAD_BYTES_MAX:
            return submissions[:count]
    return submissions


def _accept_with_retries(principal: Principal, candidates: Sequence[Candidate]) -> list[Outcome]:
    """Repeats the transaction until at least the first candidate has an outcome.

    Each exception has rolled the transaction back. The loop ends because its cause is gone on the next try.
    """
    while True:
        try:
            outcomes = run_transaction(
                partial(_accept_in, principal=principal, candidates=candidates),
                on_unknown=partial(_resolve_unknown_commit, principal, candidates),
            )
        except _KeyTaken:
            continue
        except IntegrityError as error:  # The same race, noticed only by the insert.
            if not violated(error, "idempotency_key_unique"):
                raise
            continue
        except registry.Unregistered as missing:  # The first use of a handler or resource key.
            registry.register(principal.namespace_id, missing.handlers, missing.resource_keys)
            continue
        except OrbitError as refusal:
            # The whole transaction was refused: the credential is invalid, or a quota ran out after it was read.
            if len(candidates) == 1:
                return [refusal]
            candidates = candidates[:1]  # The first may still fit. The caller submits the others again.
            continue
        if _any_accepted(outcomes):
            crash_points.point("accept.committed")
        return outcomes


def _accept_in(tx: Tx, principal: Principal, candidates: Sequence[Candidate]) -> list[Outcome]:
    """Runs the steps of one transaction. It may decide only the first candidates."""
    snapshot = admission.read_snapshot(tx, principal, candidates)
    # Admission also runs the `before_rows` hooks, and notes in `snapshot.bursts` which debounced tasks are replaced.
    decisions = admission.admit(tx, snapshot, candidates)

    # A concurrent request with the same key may have caused a refusal, for example by filling the queue. Retry, so that
    # the submission gets that request's receipt.
    if duplicates.any_committed(tx, principal.namespace_id, decisions.refused_with_unused_key):
        raise _KeyTaken

    if decisions.new_tasks:
        _write_tasks(tx, snapshot, decisions.new_tasks)
        _run_after_rows_hooks(tx, decisions.new_tasks)
        crash_points.point("accept.before_commit")
    if not _any_accepted(decisions.outcomes):
        tx.set_rollback()  # The `before_rows` hook of a refused submission may have written rows.
    return decisions.outcomes


def _write_tasks(tx: Tx, snapshot: admission.Snapshot, new_tasks: Sequence[NewTask]) -> None:
    """Inserts the new tasks, and cancels the debounced tasks that they replace."""
    principal, bursts = snapshot.principal, snapshot.bursts
    tasks = [new.task for new in new_tasks]
    references = registry.references_for(principal.namespace_id, tasks, snapshot.resource_refs)
    stored = bursts.store(tx)
    if not stored:  # A concurrent request inserted the same debounce key.
        raise _KeyTaken

    if bursts.replaced:
        # One ledger has both changes, so that it keeps the lock order and checks only their sum against the quotas.
        ledger = Ledger(tx)
        inserted = inserts.insert_with_ledger(ledger, principal, new_tasks, references)
        bursts.cancel_replaced(ledger, inserted, principal.actor)
        ledger.flush()
    else:
        inserts.insert_tasks(tx, principal, new_tasks, references)  # The usual case only inserts, and is faster.


def _run_after_rows_hooks(tx: Tx, new_tasks: Sequence[NewTask]) -> None:
    for submission, task in new_tasks:
        if submission.after_rows is not None:
            submission.after_rows(tx, task)


def _resolve_unknown_commit(principal: Principal, candidates: Sequence[Candidate]) -> list[Outcome]:
    """Submits again after a COMMIT got no reply. The locking read of the keys waits for the lost transaction to end.

    The tasks may exist, so a caller that has lost access since then gets Unavailable and not a refusal. An invalid
    credential fails the whole transaction, and a missing permission is the outcome of one submission.
    """
    try:
        outcomes = run_transaction(partial(_accept_in, principal=principal, candidates=candidates))
    except errors.Unauthenticated as error:
        raise CommitOutcomeUnknown from error  # `accept_some` turns this into Unavailable.
    return [errors.Unavailable() if isinstance(outcome, errors.PermissionDenied) else outcome for outcome in outcomes]


def _any_accepted(outcomes: Sequence[Outcome]) -> bool:
    return any(isinstance(outcome, Accepted) for outcome in outcomes)


def _record_metrics(outcomes: Sequence[Outcome]) -> None:
    for outcome in outcomes:
        if isinstance(outcome, OrbitError):
            telemetry.REJECTED.labels(code=outcome.code).inc()
        else:
            telemetry.ACCEPTED.labels(deduplicated=str(outcome.receipt.deduplicated).lower()).inc()
