"""Commits the transaction of `submission.py`, and finds out what happened if the COMMIT gets no reply."""

from collections.abc import Callable
from functools import partial

from tasks_app import errors
from tasks_app.databases import crash_points
from tasks_app.databases.transactions import CommitOutcomeUnknown, Tx, run_transaction
from tasks_app.domain.tasks.submission_types import Outcome, any_accepted


def run_and_commit(accept: Callable[[Tx], list[Outcome]]) -> list[Outcome]:
    """Runs `accept` in a transaction. Raises CommitOutcomeUnknown if the tasks may or may not exist."""
    outcomes = run_transaction(accept, on_unknown=partial(_resolve_unknown_commit, accept))
    if any_accepted(outcomes):
        crash_points.point("accept.committed")
    return outcomes


def _resolve_unknown_commit(accept: Callable[[Tx], list[Outcome]]) -> list[Outcome]:
    """Submits again after a COMMIT got no reply. The locking read of the keys waits for the lost transaction to end.

    The tasks may exist, so a caller that has lost access since then gets Unavailable and not a refusal. An invalid
    credential fails the whole transaction, and a missing permission is the outcome of one submission.
    """
    try:
        outcomes = run_transaction(accept)
    except errors.Unauthenticated as error:
        raise CommitOutcomeUnknown from error
    return [errors.Unavailable() if isinstance(outcome, errors.PermissionDenied) else outcome for outcome in outcomes]
