"""Claims tasks: gives the next ones in a queue to a connected worker.

In one *round*, a claim reads candidates, orders them, and locks and assigns the first free ones. Another follows if a
task turns out to be expired or *blocked* (as by a resource key without a free permit), or if others have locked more
tasks than were read.

The rounds share one mutable `Capacity`. It has the number of tasks that the claim may still take (`remaining`), which
`_assign` lowers, and what the claim has learned about limits, fairness keys and concurrent claims.

With `wait_for_resource_keys`, a claim waits if another transaction has locked a task's resource key. Otherwise, it
skips the task and reports `may_have_more`.
"""

import time
from collections.abc import Sequence
from enum import Enum, auto

from django.conf import settings

from tasks_app.databases import crash_points
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import TRANSACTION_SECONDS_MAX, Tx, run_transaction, run_verified_transaction
from tasks_app.domain.core.attempts.starting import Grants
from tasks_app.domain.core.claims import candidates as claim_candidates
from tasks_app.domain.core.claims import first_read, index_bookmarks, lookahead, ready_queues, reservation
from tasks_app.domain.core.claims.capacity import Capacity
from tasks_app.domain.core.claims.crash_isolation import CrashIsolation
from tasks_app.domain.core.claims.first_read import FirstRead
from tasks_app.domain.core.claims.ready_index import Seek
from tasks_app.domain.core.claims.reservation import LockedCandidates
from tasks_app.domain.core.claims.values import Candidate, ClaimOutcome, ClaimRequest, EmptyReason, Offer
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.limits import resource_keys
from tasks_app.domain.limits.quotas import RunningLimit
from tasks_app.domain.limits.start_limits import confirm_budgets
from tasks_app.models import Task
from tasks_app.observability import telemetry

__all__ = [
    "ClaimOutcome",
    "ClaimRequest",
    "EmptyReason",
    "Offer",
    "claim",
    "claim_alongside",
    "committed",
    "confirm",
    "confirm_offers",
]

_ROUNDS_MAX = 64  # per transaction
# A reservation's time runs from the start of its claim, so no further round begins after this fraction of it.
_RESERVATION_SHARE_MAX = 0.1
_TRANSACTIONS_MAX = 4  # if it keeps losing the race for the last permit


def claim(request: ClaimRequest, *, within_seconds: float = TRANSACTION_SECONDS_MAX) -> ClaimOutcome:
    with telemetry.CLAIM_SECONDS.time():
        outcome = _claim_with_retries(request, within_seconds)
    committed(outcome)
    return outcome


def claim_alongside(
    ledger: Ledger, request: ClaimRequest, grants: Grants, first: FirstRead | None = None
) -> ClaimOutcome:
    """Claims in a transaction that has other work. `first` is an index read that it has already made.

    The caller flushes, calls `confirm` before the commit, and calls `committed` after it.
    """
    return _claim_in(ledger, request, grants, first, wait_for_resource_keys=False)


def _claim_in(
    ledger: Ledger, request: ClaimRequest, grants: Grants, first: FirstRead | None, *, wait_for_resource_keys: bool
) -> ClaimOutcome:
    ends_at = time.monotonic() + _RESERVATION_SHARE_MAX * settings.ORBIT.reservation_ms / 1000
    capacity, seeks, candidates = first_read.read_with_capacity(ledger, request, grants, first)
    if capacity.remaining < 1:
        return ClaimOutcome(offers=(), reason=capacity.reason or EmptyReason.NO_WORK, retry_at=capacity.retry_at)

    selection = Selection(ledger, request, grants, capacity, seeks, wait_for_resource_keys=wait_for_resource_keys)
    candidates = selection.with_unwritten(candidates)
    selection.limit_to_share(candidates)
    for round_number in range(_ROUNDS_MAX):
        # Once its time is up, a claim stops if it has an offer. Without one, it gets two rounds, however slow.
        may_stop_early = bool(selection.offers) or round_number > 1
        if may_stop_early and time.monotonic() >= ends_at:
            capacity.may_have_more = True
            break
        if selection.postpone_for_crash_isolation():
            continue
        if round_number > 0:
            candidates = selection.read_again()
        round_result = selection.take(candidates)
        if selection.is_complete_after(round_result):
            break
    # The next claim reads spares according to how many tasks this one had to pass.
    lookahead.remember(request, len(capacity.contention.passed))
    return selection.outcome()


def _claim_with_retries(request: ClaimRequest, within_seconds: float) -> ClaimOutcome:
    # A speculative claim expects no work, so a plain read may save the transaction.
    if request.is_empty or (request.is_speculative and not ready_queues.has_ready_tasks(request.queue_ids)):
        return ClaimOutcome(offers=(), reason=EmptyReason.NO_WORK)

    def run(tx: Tx) -> ClaimOutcome:
        ledger = Ledger(tx)
        outcome = _claim_in(ledger, request, Grants(), first=None, wait_for_resource_keys=True)
        ledger.flush()
        confirm(tx, outcome)
        return outcome

    for _ in range(_TRANSACTIONS_MAX):
        try:
            return run_verified_transaction(run, on_unknown_commit=confirm_offers, within_seconds=within_seconds)
        except RunningLimit:
            continue  # Another server has reached the limit since it was read.
    return ClaimOutcome(offers=(), reason=EmptyReason.QUEUE_LIMIT)


def confirm(tx: Tx, outcome: ClaimOutcome) -> None:
    """Checks the start rates again, just before the commit. Raises RunningLimit."""
    if outcome.has_start_rate and outcome.offers:
        queue_ids = {offer.task.queue_id for offer in outcome.offers}
        confirm_budgets(tx, outcome.offers[0].task.application_id, queue_ids)
    crash_points.point("claim.before_commit")


def confirm_offers(unconfirmed: ClaimOutcome) -> ClaimOutcome:
    """Returns the offers that the database has, after a claim's COMMIT got no reply."""
    # The locking read waits for the lost transaction to end.
    tasks = with_ids(Task, [offer.task.task_id for offer in unconfirmed.offers]).order_by("pk").select_for_update()
    present = run_transaction(lambda tx: set(tasks.values_list("attempt_id", flat=True)))
    offers = tuple(offer for offer in unconfirmed.offers if offer.task.attempt_id in present)
    # The lost claim's view of the queues is out of date.
    return ClaimOutcome(offers, reason=None if offers else EmptyReason.NO_WORK, may_have_more=True)


def committed(outcome: ClaimOutcome) -> None:
    result = "claimed" if outcome.offers else (outcome.reason or EmptyReason.NO_WORK).value
    telemetry.CLAIMS.labels(result=result).inc()
    telemetry.CLAIMED.inc(len(outcome.offers))
    crash_points.point("claim.committed")


class Taken(Enum):
    """How much of its candidates a round has taken."""

    EVERYTHING = auto()  # No candidate is left that the claim could take.
    ALL_CHOSEN = auto()  # It got every task that it chose, but there were further candidates.
    FEWER = auto()  # Some tasks were expired, blocked or locked by others.


class Selection:
    """The state of one claim across its rounds."""

    def __init__(
        self,
        ledger: Ledger,
        request: ClaimRequest,
        grants: Grants,
        capacity: Capacity,
        seeks: Sequence[Seek],
        *,
        wait_for_resource_keys: bool,
    ) -> None:
        self.offers: list[Offer] = []
        self._ledger = ledger
        self._request = request
        self._grants = grants
        self._capacity = capacity
        self._seeks = seeks
        self._permits = resource_keys.Permits(ledger.tx, wait=wait_for_resource_keys)
        self._isolation = CrashIsolation(ledger, request.claimant)
        self._tried: set[str] = set()
        self._left_to_others = False

    def with_unwritten(self, candidates: list[Candidate]) -> list[Candidate]:
        return sorted([*candidates, *self._unwritten()]) if self._ledger.unwritten else candidates

    def _unwritten(self) -> list[Candidate]:
        candidates = claim_candidates.unwritten(self._ledger, self._request, self._capacity)
        return [candidate for candidate in candidates if candidate.task_id not in self._tried]

    def limit_to_share(self, candidates: Sequence[Candidate]) -> None:
        """Limits the claim to the number that the callback `request.share` returns, so that no other worker stays idle.

        That counts the waiting tasks, which is too slow while the index has so many dead rows that it needs bookmarks.
        """
        capacity = self._capacity
        within_reach = candidates[: min(capacity.remaining, sum(capacity.by_queue.values()))]
        if self._request.share is None or not within_reach or index_bookmarks.current() is not None:
            return
        share = self._request.share(self._ledger.tx, within_reach, len(self._unwritten()))
        if share < len(within_reach):
            capacity.remaining = share
            self._left_to_others = True

    def postpone_for_crash_isolation(self) -> bool:
        """Postpones the next tasks that crash isolation keeps from this worker, and returns whether there were any.

        A postponed task is hidden from all claims for up to 30 seconds. Once one was postponed, hundreds may follow,
        and would otherwise need a round each.
        """
        if not self._isolation.postponed_any:
            return False
        ahead = claim_candidates.read_ahead(self._ledger, self._seeks, self._capacity, self._tried)
        refused = self._isolation.refuse_leading(ahead)
        if refused:
            self._tried.update(candidate.task_id for candidate in refused)
            # `_assign` postpones each locked task that crash isolation refuses, so it returns no offers here.
            self._assign(self._lock([lookahead.Line(refused, len(refused))]))
        return bool(refused)

    def read_again(self) -> list[Candidate]:
        candidates = claim_candidates.read(self._ledger, self._seeks, self._capacity, self._tried)
        passed = self._capacity.contention.passed
        return self.with_unwritten([candidate for candidate in candidates if candidate.task_id not in passed])

    def take(self, candidates: Sequence[Candidate]) -> Taken:
        """Runs one round: chooses among the candidates, locks them, and adds those that it can assign to `offers`."""
        chosen = self._choose(candidates)
        if not chosen:
            return Taken.EVERYTHING
        locked = self._lock_with_spares(chosen, candidates)
        # `unassigned` has every task that was locked, as the input of `_assign`.
        self._tried.update(offer.task.task_id for offer in locked.unassigned)
        self.offers += self._assign(locked)
        locked_all = len(locked.unassigned) == len(chosen)
        assigned_all = len(self.offers) == len(self._tried)  # in all rounds so far
        if not (locked_all and assigned_all):
            return Taken.FEWER
        # The read asked for enough to fill the claim, so if all were chosen, the queues are empty.
        return Taken.EVERYTHING if len(chosen) == len(candidates) else Taken.ALL_CHOSEN

    def is_complete_after(self, taken: Taken) -> bool:
        fairness, passed = self._capacity.fairness, self._capacity.contention.passed
        if taken is Taken.EVERYTHING or self._capacity.remaining < 1 or len(passed) >= lookahead.SPARES_MAX:
            return True
        # `needs_free_slot` is set if this claim has cut its choice short before a slow key's task. Once that task is
        # next, another round would take nothing. It is next if the round took all the chosen tasks, or if it replaced
        # passed ones with spares until no slot was free.
        has_reached_slow_key = taken is Taken.ALL_CHOSEN or (bool(passed) and fairness.free_slots < 1)
        return fairness.needs_free_slot and has_reached_slow_key

    def outcome(self) -> ClaimOutcome:
        capacity, limits, permits = self._capacity, self._capacity.limits, self._permits
        reason_if_empty = EmptyReason.KEY_LIMIT if limits.has_fairness_limits else EmptyReason.NO_WORK
        return ClaimOutcome(
            offers=tuple(self.offers),
            reason=None if self.offers else reason_if_empty,
            retry_at=capacity.retry_at if capacity.remaining > 0 else None,  # A full claim was not cut short by a rate.
            may_have_more=capacity.may_have_more or permits.skipped_a_resource_key or self._isolation.postponed_any,
            needs_free_slot=capacity.fairness.needs_free_slot,
            left_to_others=self._left_to_others,
            is_unlimited=not limits.has_any_limit and not permits.has_resource_keys,
            has_start_rate=limits.has_start_rate,
        )

    def _choose(self, candidates: Sequence[Candidate]) -> list[Candidate]:
        capacity, fairness = self._capacity, self._capacity.fairness
        limit = fairness.before_slow_key if fairness.needs_free_slot else capacity.remaining
        return self._request.allocate(candidates, limit, capacity.weights, capacity.urgent_left)

    def _lock_with_spares(self, chosen: Sequence[Candidate], candidates: Sequence[Candidate]) -> LockedCandidates:
        contention = self._capacity.contention
        spares = contention.spares - len(contention.passed)
        locked = self._lock(lookahead.lines(chosen, candidates, self._capacity, spares))
        if locked.passed:
            contention.passed.update(locked.passed)
            contention.spares = lookahead.widened(len(contention.passed))
        return locked

    def _lock(self, lines: Sequence[lookahead.Line]) -> LockedCandidates:
        return reservation.lock_tasks(self._ledger, self._request, lines, self._grants)

    def _assign(self, locked: LockedCandidates) -> list[Offer]:
        return reservation.assign_tasks(
            self._ledger, self._request, locked, self._capacity, self._permits, self._isolation
        )
