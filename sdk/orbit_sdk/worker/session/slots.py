"""Tracks a worker's attempts and the slots that they occupy, and chooses which offer starts next."""

import heapq
from collections.abc import Iterator
from typing import NamedTuple

from orbit_sdk.states import Policy
from orbit_sdk.worker.session.attempts import Attempt, Phase


class _QueuedOffer(NamedTuple):
    negated_priority: int
    arrival: int
    attempt: Attempt


class Slots:
    """An attempt occupies a slot from when its `start` is sent until its handler returns.

    It stays in the table until the server acknowledges its result or its lease is lost.

    A separate `start` needs a settled slot. If it were committed before the `finish` and the worker then crashed, two
    tasks could become UNKNOWN for one slot.
    """

    def __init__(self, concurrency: int, max_starts: int | None = None) -> None:
        self.max_starts = max_starts
        self.started = 0  # in total
        self.concurrency = concurrency
        self.policy = Policy.AGED
        self.starting = 0
        self.running = 0  # Handlers, including those without a lease.
        self.running_without_lease = 0
        # Slots whose child process is still starting. They get no task, whose timeout would run in the meantime.
        self.unready = 0
        self._attempts: dict[str, Attempt] = {}
        self._offers: list[_QueuedOffer] = []
        self._offer_count = 0
        # The attempts whose `finish` is not acknowledged, and whose slot was not handed over to a successor.
        self._unsettled: set[Attempt] = set()

    @property
    def free(self) -> int:
        return self.concurrency - self.running - self.starting - self.unready

    @property
    def has_settled_slot(self) -> bool:
        return self.free > len(self._unsettled)

    @property
    def idle(self) -> bool:
        return self.running == 0 and all(attempt.phase is Phase.OFFERED for attempt in self)

    @property
    def unreported(self) -> list[Attempt]:
        return [attempt for attempt in self if attempt.phase in (Phase.RUNNING, Phase.REPORTING)]

    @property
    def leased(self) -> list[Attempt]:
        """The attempts to renew. A STARTING one's lease begins at the server's commit, whose reply can be delayed."""
        return [attempt for attempt in self if attempt.phase in (Phase.STARTING, Phase.RUNNING, Phase.REPORTING)]

    # -- The table of attempts

    def __iter__(self) -> Iterator[Attempt]:
        return iter(self._attempts.values())

    def __contains__(self, attempt_id: str) -> bool:
        return attempt_id in self._attempts

    def get(self, attempt_id: str) -> Attempt | None:
        return self._attempts.get(attempt_id)

    def add(self, attempt: Attempt) -> None:
        self._attempts[attempt.attempt_id] = attempt

    def remove(self, attempt: Attempt) -> None:
        """A handler that is still running keeps its slot."""
        self._attempts.pop(attempt.attempt_id, None)
        self._unsettled.discard(attempt)

    # -- Offers

    def queue_offer(self, attempt: Attempt) -> None:
        self.add(attempt)
        self._offer_count += 1
        priority = attempt.task.get("priority", 0) if self.policy is Policy.STRICT else 0
        heapq.heappush(self._offers, _QueuedOffer(-priority, self._offer_count, attempt))

    def next_offer(self) -> Attempt | None:
        while self._offers and not self._is_waiting(self._offers[0].attempt):
            heapq.heappop(self._offers)
        if not self._offers or self.free <= 0:
            return None
        if self.max_starts is not None and self.started + self.starting >= self.max_starts:
            return None
        return self._offers[0].attempt

    def take_offer(self) -> Attempt:
        return heapq.heappop(self._offers).attempt

    def offers(self) -> list[Attempt]:
        return [offer.attempt for offer in sorted(self._offers) if self._is_waiting(offer.attempt)]

    def offers_without_slot(self) -> list[Attempt]:
        return self.offers()[max(0, self.free) :]

    def _is_waiting(self, attempt: Attempt) -> bool:
        """A revoked or released offer stays in the heap, and is skipped."""
        is_current = self._attempts.get(attempt.attempt_id) is attempt
        return is_current and attempt.phase in (Phase.OFFERED, Phase.STARTED_AHEAD)

    # -- Occupying and freeing slots

    def start_requested(self, attempt: Attempt) -> None:
        attempt.phase = Phase.STARTING
        self.starting += 1

    def can_hand_over(self, finishing: Attempt) -> bool:
        """Whether the commit of this attempt's `finish` leaves a settled slot for a successor."""
        return finishing in self._unsettled and self.free >= len(self._unsettled)

    def hand_over(self, finishing: Attempt, successor: Attempt) -> None:
        finishing.successor = successor
        self._unsettled.remove(finishing)

    def start_acknowledged(self) -> None:
        self.starting -= 1

    def handler_started(self, attempt: Attempt) -> None:
        attempt.phase = Phase.RUNNING
        self.running += 1
        self.started += 1

    def result_queued(self, attempt: Attempt) -> None:
        attempt.phase = Phase.REPORTING
        self._unsettled.add(attempt)

    def lease_lost(self, attempt: Attempt) -> None:
        attempt.lost = True
        self.running_without_lease += 1
        self.remove(attempt)

    def handler_ended(self, attempt: Attempt) -> None:
        self.running -= 1
        if attempt.lost:
            self.running_without_lease -= 1
