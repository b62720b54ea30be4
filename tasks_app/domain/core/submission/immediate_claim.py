"""Claims in the transaction that accepts tasks, if a worker on this server is waiting for them. That saves a commit.

The claim scheduler subscribes here, and grants a *turn*: the right to claim for the waiting worker. The claim is an
ordinary one, so limits and the dispatch order apply. If it fails, the transaction is repeated without it, so that the
tasks are still accepted.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from tasks_app.databases.transactions import UNAVAILABLE_ERRORS
from tasks_app.domain.core.attempts.fallbacks import log_fallback
from tasks_app.domain.core.attempts.starting import Grants
from tasks_app.domain.core.claims import claims, index_bookmarks
from tasks_app.domain.core.claims.values import ClaimOutcome, ClaimRequest
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records.rows import TaskRow
from tasks_app.observability import telemetry
from tasks_app.states import TaskState


class GrantedClaim(NamedTuple):
    request: ClaimRequest
    report: Callable[[ClaimOutcome | None], object]  # Call it exactly once, with None if the claim failed.


# Takes the queue and handler of a new task, in the accepting thread. Returns a turn if a worker is waiting for it.
TurnSource = Callable[[str, int], GrantedClaim | None]
_sources: list[TurnSource] = []


def subscribe(source: TurnSource) -> Callable[[], None]:
    _sources.append(source)
    return lambda: _sources.remove(source)


class ClaimFailed(Exception):
    """The claim has failed. The caller must repeat the transaction, and `flush` then makes no claim."""


class ImmediateClaim:
    """The claim of one group of submissions, across the retries of their transaction. Always `close` it."""

    def __init__(self) -> None:
        self._was_tried = False
        self._turn: GrantedClaim | None = None
        self._unconfirmed: ClaimOutcome | None = None  # the claim's outcome, kept in case the COMMIT gets no reply

    def flush(self, ledger: Ledger, new_tasks: Sequence[TaskRow]) -> set[str]:
        """Flushes the ledger, with a claim if a turn is granted. Returns the IDs of the claimed tasks."""
        self.close()  # If an earlier try of the transaction was rolled back, it may still have the turn.
        self._turn = None if self._was_tried else _ask_for_turn(new_tasks)
        self._was_tried = True
        if self._turn is None:
            ledger.flush()
            return set()
        try:
            ledger.flush(is_last=False)  # This inserts the tasks, so that the claim can find them.
            # A bookmark may be past the new tasks, and the hints that would move it are sent only after the commit.
            for task in new_tasks:
                index_bookmarks.note_ready(task.queue_id, task.task_id)
            with telemetry.CLAIM_SECONDS.time():
                outcome = _claim_and_flush(ledger, self._turn.request)
                self._unconfirmed = outcome
        except Exception:
            self.close()  # The application's other claims must not wait for the retry.
            raise
        ledger.tx.after_commit(lambda: self._report(outcome))
        return {offer.task.task_id for offer in outcome.offers}

    def resolve_unknown_commit(self) -> None:
        """After a COMMIT got no reply, delivers those of the claim's offers that were in fact committed.

        Call it once that transaction has ended.
        """
        if self._turn is not None and self._unconfirmed is not None:
            try:
                self._report(claims.confirm_offers(self._unconfirmed))
            except UNAVAILABLE_ERRORS as error:  # If tasks were reserved, the expiry of their leases frees them.
                telemetry.database_failed("claim with accept", error)

    def close(self) -> None:
        """Gives the turn back, unless its claim was committed."""
        self._report(None)

    def _report(self, outcome: ClaimOutcome | None) -> None:
        if self._turn is not None:
            if outcome is not None:
                claims.committed(outcome)
            self._turn.report(outcome)
            self._turn = None


def _ask_for_turn(tasks: Sequence[TaskRow]) -> GrantedClaim | None:
    ready = [task for task in tasks if task.state is TaskState.READY]
    if not ready:
        return None
    if any(task.fairness_key is not None or task.resource_ref is not None for task in ready):
        return None  # A task with a key becomes claimable only in a later flush, so a claim here could pass it over.
    for source in tuple(_sources):
        turn = source(ready[0].queue_id, ready[0].handler_ref)
        if turn is not None:
            return turn
    return None


def _claim_and_flush(ledger: Ledger, request: ClaimRequest) -> ClaimOutcome:
    try:
        outcome = claims.claim_alongside(ledger, request, Grants())
        ledger.flush()
        claims.confirm(ledger.tx, outcome)  # This checks the start rates again, just before the commit.
    except UNAVAILABLE_ERRORS:
        raise
    except Exception as error:
        log_fallback("claim with accept", error)
        raise ClaimFailed from error
    return outcome
