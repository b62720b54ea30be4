"""Runs the transaction of `submission.py` again until its result is known.

The transaction can lose a race for a key, find that a row it needs does not exist yet, or get no reply to its COMMIT.
None of these concerns the client, so each is handled here.
"""

from collections.abc import Callable, Sequence
from functools import partial

from django.db import IntegrityError

from tasks_app import errors
from tasks_app.databases import crash_points
from tasks_app.databases.transactions import CommitOutcomeUnknown, Tx, run_transaction, violated
from tasks_app.domain.tasks import registry
from tasks_app.domain.tasks.submission_types import Candidate, Outcome, any_accepted
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import OrbitError

AcceptIn = Callable[[Tx, Principal, Sequence[Candidate]], list[Outcome]]


class KeyTaken(Exception):
    """A concurrent request committed one of the idempotency or debounce keys. The next transaction will find it."""


def run_until_decided(accept_in: AcceptIn, principal: Principal, candidates: Sequence[Candidate]) -> list[Outcome]:
    """Runs `accept_in` in a transaction until at least the first candidate has an outcome.

    Raises CommitOutcomeUnknown if the tasks may or may not exist. Any other exception has rolled the transaction back.
    The loop ends because the cause of each exception that it catches is gone on the next try.
    """
    while True:
        try:
            return _run_once(accept_in, principal, candidates)
        except KeyTaken:
            continue
        except IntegrityError as error:  # The same race, noticed only by the insert.
            if not violated(error, "idempotency_key_unique"):
                raise
        except registry.Unregistered as missing:  # The first use of a handler or resource key.
            registry.register(principal.namespace_id, missing.handlers, missing.resource_keys)
        except OrbitError as refusal:
            # The whole transaction was refused: the credential is invalid, or a quota ran out after it was read.
            if len(candidates) == 1:
                return [refusal]
            candidates = candidates[:1]  # The first may still fit. The caller submits the others again.


def _run_once(accept_in: AcceptIn, principal: Principal, candidates: Sequence[Candidate]) -> list[Outcome]:
    def accept(tx: Tx) -> list[Outcome]:
        return accept_in(tx, principal, candidates)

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
