"""Commits the transaction of `submission.py`. Repeats it after a lost race, or if the COMMIT gets no reply."""

from collections.abc import Callable
from functools import partial

from django.db import IntegrityError

from tasks_app import errors
from tasks_app.databases import crash_points
from tasks_app.databases.transactions import CommitOutcomeUnknown, Tx, run_transaction, violated
from tasks_app.domain.tasks import registry
from tasks_app.domain.tasks.submission_types import Outcome, any_accepted


class KeyTaken(Exception):
    """A concurrent request committed the same idempotency key or debounce key first."""


def commit_with_retries(accept: Callable[[Tx], list[Outcome]], namespace_id: str) -> list[Outcome]:
    """Runs `accept` in a transaction until it returns outcomes. A lost race is not an error for the client.

    Raises CommitOutcomeUnknown if the tasks may or may not exist.
    """
    while True:
        try:
            return _run_once(accept)
        except KeyTaken:
            continue  # The next transaction will find the other request's row.
        except IntegrityError as error:  # The same race, noticed by the unique index.
            if not violated(error, "idempotency_key_unique"):
                raise
        except registry.Unregistered as missing:  # The first use of a handler or resource key.
            registry.register(namespace_id, missing.handlers, missing.resource_keys)


def _run_once(accept: Callable[[Tx], list[Outcome]]) -> list[Outcome]:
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
