"""Accepts submitted tasks.

Every task is created here, whether it comes from a submit, a batch, a replay or a plan (a recurring schedule). Each
submission has an idempotency key, and one of three outcomes:

- A duplicate: the key is known, with the same content. It gets the receipt of the earlier task.
- Refused: it breaks one of the rules in `admission.py`. Nothing is written for it.
- New: `inserts.py` writes the task. The caller gets its receipt only after the commit.

If the database connection is lost and the commit cannot be verified, the outcome is Unavailable: the task may exist.
"""

from collections.abc import Sequence

from tasks_app import errors
from tasks_app.databases import crash_points
from tasks_app.databases.transactions import CommitOutcomeUnknown, Tx
from tasks_app.domain.tasks import admission, duplicates, inserts, registry
from tasks_app.domain.tasks.submission_commit import KeyTaken, commit_with_retries
from tasks_app.domain.tasks.submission_types import (
    Accepted,
    Candidate,
    NewTask,
    Outcome,
    Receipt,
    Submission,
    any_accepted,
)
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import OrbitError
from tasks_app.limits import PAYLOAD_BYTES_MAX
from tasks_app.observability import telemetry
from tasks_app.rules.submission_request import semantic_fault

__all__ = ["Accepted", "Outcome", "Receipt", "Submission", "accept", "accept_some"]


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

    All submissions must have the same `operation`, such as submit or replay. Replays and plans write their own rows
    through the hooks `before_insert` and `after_insert`. A submission with `before_insert` must be the only one.
    """
    # Validation errors are reported later, so that a duplicate still gets its receipt.
    candidates = [
        Candidate(submission, validation_error=semantic_fault(submission.request, principal.policy))
        for submission in _prefix_that_fits(submissions)
    ]
    try:
        outcomes = commit_with_retries(lambda tx: _accept_in(tx, principal, candidates), principal.namespace_id)
    except CommitOutcomeUnknown:
        return [errors.Unavailable() for _ in candidates]
    except OrbitError as refusal:  # The whole transaction was refused: the credential is invalid, or a quota ran out.
        if len(candidates) > 1:
            return accept_some(principal, submissions[:1])  # The first may still fit.
        outcomes = [refusal]
    _record_metrics(outcomes)
    return outcomes


def _accept_in(tx: Tx, principal: Principal, candidates: Sequence[Candidate]) -> list[Outcome]:
    """Looks up the keys and queues, sorts the candidates into duplicate, refused and new, and inserts the new ones.

    It runs again in a new transaction after KeyTaken, and after a new handler or resource key has been registered.
    """
    snapshot = admission.read_snapshot(tx, principal, candidates)
    decisions = admission.admit(tx, snapshot, candidates)  # This runs `before_insert` and updates `snapshot.bursts`.

    # Reading an absent key locks nothing, so a concurrent request may have committed the same key since. A submission
    # that we refused, for example because that request filled the queue, is then a duplicate instead.
    if duplicates.any_committed(tx, principal.namespace_id, decisions.refused_with_unused_key):
        raise KeyTaken

    if decisions.new_tasks:
        _write_tasks(tx, snapshot, decisions.new_tasks)
        _run_after_insert_hooks(tx, decisions.new_tasks)
        crash_points.point("accept.before_commit")
    if not any_accepted(decisions.outcomes):
        tx.set_rollback()  # The `before_insert` hook of a refused submission may have written rows.
    return decisions.outcomes


def _write_tasks(tx: Tx, snapshot: admission.Snapshot, new_tasks: Sequence[NewTask]) -> None:
    principal = snapshot.principal
    tasks = [new.task for new in new_tasks]
    # This raises at the first use of a handler or resource key, which `commit_with_retries` then registers.
    references = registry.require_references(principal.namespace_id, tasks, snapshot.resource_refs)

    # A burst is a series of tasks with one debounce key. `admit` has noted which waiting tasks the new ones replace.
    bursts = snapshot.bursts
    if not bursts.try_store(tx):
        raise KeyTaken  # A concurrent request began the same burst first.
    if bursts.replaced:
        inserts.insert_and_cancel_replaced(tx, principal, new_tasks, references, bursts)
    else:
        inserts.insert_tasks(tx, principal, new_tasks, references)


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
