"""Accepts submitted tasks.

Every task is created here, whether it comes from a submit, a batch, a replay or a plan (a recurring schedule). One
transaction reads what it needs, decides on each submission, and inserts the new tasks. The caller gets the outcomes
only after the commit.

- `admission.py` has the rules that accept or refuse a submission.
- `inserts.py` writes the rows.
- `submission_retries.py` runs the transaction again after a race or a lost connection.
"""

from collections.abc import Sequence

from tasks_app import errors
from tasks_app.databases import crash_points
from tasks_app.databases.transactions import CommitOutcomeUnknown, Tx
from tasks_app.domain.tasks import admission, duplicates, inserts, registry, submission_retries
from tasks_app.domain.tasks.duplicates import find_receipt
from tasks_app.domain.tasks.submission_retries import KeyTaken
from tasks_app.domain.tasks.submission_types import (
    Accepted,
    Candidate,
    NewTask,
    Outcome,
    Receipt,
    Submission,
    any_accepted,
)
from tasks_app.domain.tasks.transitions import Ledger
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import OrbitError
from tasks_app.limits import PAYLOAD_BYTES_MAX
from tasks_app.observability import telemetry
from tasks_app.rules.submission_request import semantic_fault

__all__ = ["Accepted", "Outcome", "Receipt", "Submission", "accept", "accept_some", "find_receipt"]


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
    """Accepts as many submissions as one transaction can, at least one. Call it again with the rest.

    Returns an outcome for each of the first submissions: `Accepted`, or the error that refuses it. The list ends early
    if the payloads are too large together, or if an outcome depends on an earlier one (a repeated key, or a quota that
    is nearly used up). A database error is raised, because it says nothing about any single submission.

    All submissions must have the same operation. One with a `before_insert` hook must be the only one.
    """
    # Validation errors are reported later, so that a duplicate still gets its receipt.
    candidates = [
        Candidate(submission, validation_error=semantic_fault(submission.request, principal.policy))
        for submission in _prefix_that_fits(submissions)
    ]
    try:
        # This runs `_accept_in` in a transaction, and again after KeyTaken or another race.
        outcomes = submission_retries.run_until_decided(_accept_in, principal, candidates)
    except CommitOutcomeUnknown:
        return [errors.Unavailable() for _ in candidates]
    _record_metrics(outcomes)
    return outcomes


def _accept_in(tx: Tx, principal: Principal, candidates: Sequence[Candidate]) -> list[Outcome]:
    """Runs the steps of one transaction: read, decide, write."""
    snapshot = admission.read_snapshot(tx, principal, candidates)
    # This also runs the `before_insert` hooks, and adds the new debounced tasks to `snapshot.bursts`.
    decisions = admission.admit(tx, snapshot, candidates)
    _retry_if_a_refusal_is_now_a_duplicate(tx, principal, decisions)

    if decisions.new_tasks:
        _write_tasks(tx, snapshot, decisions.new_tasks)
        _run_after_insert_hooks(tx, decisions.new_tasks)
        crash_points.point("accept.before_commit")
    if not any_accepted(decisions.outcomes):
        tx.set_rollback()  # The `before_insert` hook of a refused submission may have written rows.
    return decisions.outcomes


def _retry_if_a_refusal_is_now_a_duplicate(tx: Tx, principal: Principal, decisions: admission.Decisions) -> None:
    """Reading an absent idempotency key locks nothing, so another request may have committed the same key since.

    If that request filled the queue, for example, our refusal is wrong: the submission must get that request's receipt.
    """
    if duplicates.any_committed(tx, principal.namespace_id, decisions.refused_with_unused_key):
        raise KeyTaken


def _write_tasks(tx: Tx, snapshot: admission.Snapshot, new_tasks: Sequence[NewTask]) -> None:
    """Inserts the new tasks. A debounced task cancels the unstarted one with the same debounce key (its *burst*)."""
    principal, bursts = snapshot.principal, snapshot.bursts
    tasks = [new.task for new in new_tasks]
    # The first use of a handler or a resource key raises Unregistered. It is then registered, and we start again.
    references = registry.references_for(principal.namespace_id, tasks, snapshot.resource_refs)
    stored = bursts.store(tx)
    if not stored:  # A concurrent request inserted the same debounce key.
        raise KeyTaken

    if not bursts.replaced:  # The usual case only inserts, which is faster without a ledger.
        inserts.insert_tasks(tx, principal, new_tasks, references)
        return
    # The inserts and the cancellations share one ledger (a batch of writes), so a replacement fits in a full queue.
    ledger = Ledger(tx)
    inserted = inserts.insert_with_ledger(ledger, principal, new_tasks, references)
    bursts.cancel_replaced(ledger, inserted, principal.actor)
    ledger.flush()


def _run_after_insert_hooks(tx: Tx, new_tasks: Sequence[NewTask]) -> None:
    for submission, task in new_tasks:
        if submission.after_insert is not None:
            submission.after_insert(tx, task)


def _prefix_that_fits(submissions: Sequence[Submission]) -> Sequence[Submission]:
    """Returns the first submissions whose payloads fit into one database packet. The first one always does."""
    size = 0
    for count, submission in enumerate(submissions):
        size += len(submission.request.payload.encode("utf-8"))
        if count > 0 and size > PAYLOAD_BYTES_MAX:
            return submissions[:count]
    return submissions


def _record_metrics(outcomes: Sequence[Outcome]) -> None:
    for outcome in outcomes:
        if isinstance(outcome, OrbitError):
            telemetry.REJECTED.labels(code=outcome.code).inc()
        else:
            telemetry.ACCEPTED.labels(deduplicated=str(outcome.receipt.deduplicated).lower()).inc()
