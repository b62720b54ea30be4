"""Tracks the attempts that a worker holds and the slots they occupy, and chooses which offers to start."""

import heapq
from collections.abc import Iterator
from typing import NamedTuple

from orbit_sdk.states import Policy
from orbit_sdk.worker.session.attempts import Attempt, Phase


class _QueuedOffer(NamedTuple):
    """A heap entry. Offers sort by highest priority first, then by arrival."""

    negated_priority: int
    arrival: int
    attempt: Attempt


class Slots:
    """The worker's attempts, and how many of its `concurrency` slots they occupy.

    An attempt occupies a slot from when its `start` is sent until its handler returns. It stays in the table until the
    server acknowledges its result or its lease is lost.
    """

    def __init__(self, concurrency: int, max_starts: int | None = None) -> None:
        self.max_starts = max_starts
        self.started = 0  # All handlers that were ever started.
        self.concurrency = concurrency
        self.policy = Policy.AGED
        self.starting = 0  # Attempts whose `start` is not acknowledged yet.
        self.running = 0  # Running handlers, including those that lost their lease.
        self.running_without_lease = 0
        self._attempts: dict[str, Attempt] = {}
        self._offers: list[_QueuedOffer] = []
        self._offer_count = 0

    @property
    def free(self) -> int:
        return self.concurrency - self.running - self.starting

    @property
    def idle(self) -> bool:
        """Whether no handler is running and every attempt is an offer that was not started."""
        return self.running == 0 and all(attempt.phase is Phase.OFFERED for attempt in self)

    @property
    def unreported(self) -> list[Attempt]:
        """The started attempts whose result the server has not acknowledged."""
        return [attempt for attempt in self if attempt.phase in (Phase.RUNNING, Phase.REPORTING)]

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
        """Remove the attempt if it is in the table. A handler that is still running keeps its slot."""
        self._attempts.pop(attempt.attempt_id, None)

    # -- Offers

    def queue_offer(self, attempt: Attempt) -> None:
        """Add an offer that waits for a slot. Its priority counts only in a STRICT namespace."""
        self.add(attempt)
        self._offer_count += 1
        priority = attempt.task.get("priority", 0) if self.policy is Policy.STRICT else 0
        heapq.heappush(self._offers, _QueuedOffer(-priority, self._offer_count, attempt))

    def start_offers(self, limit: int) -> list[Attempt]:
        """Assign free slots to at most `limit` offers and return them. The caller must send their `start`."""
        count = min(limit, self.free)
        if self.max_starts is not None:
            count = min(count, self.max_starts - self.started - self.starting)
        attempts: list[Attempt] = []
        while self._offers and len(attempts) < count:
            attempt = heapq.heappop(self._offers).attempt
            if self._is_current(attempt) and attempt.phase is Phase.OFFERED:
                attempt.phase = Phase.STARTING
                attempts.append(attempt)
        self.starting += len(attempts)
        return attempts

    def drop_offers(self) -> list[Attempt]:
        """Remove and return all offers that wait for a slot."""
        dropped = [offer.attempt for offer in self._offers if self._is_current(offer.attempt)]
        for attempt in dropped:
            self.remove(attempt)
        self._offers.clear()
        return dropped

    def _is_current(self, attempt: Attempt) -> bool:
        """A revoked offer is removed from the table, but stays in the heap."""
        return self._attempts.get(attempt.attempt_id) is attempt

    # -- Occupying and freeing slots

    def start_acknowledged(self) -> None:
        self.starting -= 1

    def handler_started(self, attempt: Attempt) -> None:
        attempt.phase = Phase.RUNNING
        self.running += 1
        self.started += 1

    def lease_lost(self, attempt: Attempt) -> None:
        """Remove the attempt. Its handler occupies a slot until `handler_ended`."""
        attempt.lost = True
        self.running_without_lease += 1
        self.remove(attempt)

    def handler_ended(self, attempt: Attempt) -> None:
        self.running -= 1
        if attempt.lost:
            self.running_without_lease -= 1
