"""Assigns each offer to a slot, or releases it to the server.

A started offer runs as soon as a slot is free. Any other is started in the `finish` that frees its slot, if that is
still unsent, so that the server commits both together. Otherwise it gets a `start` of its own.
"""

import math
from collections.abc import Callable, Iterable

from orbit_sdk.worker.session.attempts import Attempt, Phase
from orbit_sdk.worker.session.lease_clock import LeaseClock
from orbit_sdk.worker.session.outgoing import Outgoing
from orbit_sdk.worker.session.reserve import Reserve
from orbit_sdk.worker.session.slots import Slots


class Offers:
    def __init__(
        self, slots: Slots, outgoing: Outgoing, leases: LeaseClock, run: Callable[[Attempt, float], None]
    ) -> None:
        self._slots = slots
        self._outgoing = outgoing
        self._leases = leases
        self._run = run
        self.reserve: Reserve | None = None
        # The server may not have committed these attempts' holds yet.
        self._holding: list[Attempt] = []

    @property
    def reserve_size(self) -> int:
        return 0 if self.reserve is None else self.reserve.size

    @property
    def review_at(self) -> float:
        return math.inf if self.reserve is None else self.reserve.review_at

    def fill_slots(self, now: float) -> None:
        slots = self._slots
        unsent_finishes = self._outgoing.next_finishes()
        predecessors = (attempt for attempt in unsent_finishes if slots.can_hand_over(attempt))
        while (offer := slots.next_offer()) is not None:
            if offer.phase is Phase.STARTED_AHEAD:
                slots.take_offer()
                self._run(offer, now)
                continue
            predecessor = next(predecessors, None)
            if predecessor is not None:
                slots.hand_over(predecessor, self._begin_start(now))
            elif slots.has_settled_slot:
                self._outgoing.starts.append(self._begin_start(now))
            else:
                return

    def _begin_start(self, now: float) -> Attempt:
        attempt = self._slots.take_offer()
        self._slots.start_requested(attempt)
        self._leases.begin(attempt, now)
        attempt.lease_ends_at = self._leases.end_if_requested_at(attempt, now)
        return attempt

    def review_reserve(self, now: float) -> None:
        if self.reserve is None or now < self.reserve.review_at:
            return
        waiting = self._slots.offers_without_slot()
        must_release = self.reserve.review(now, waiting_since=waiting[0].offered_at if waiting else None)
        if must_release:
            self.release(waiting)

    def release(self, offers: Iterable[Attempt]) -> None:
        # A started offer has a lease, so it stays in `slots` until the server replies.
        for attempt in offers:
            if attempt.phase is Phase.STARTED_AHEAD:
                attempt.phase = Phase.RELEASING
            else:
                self._slots.remove(attempt)
            self._outgoing.releases.append(attempt)

    def hold_queue_of(self, attempt: Attempt) -> None:
        """Release all offers of the attempt's queue, even for a hold of one key, because offers name no key."""
        self._holding.append(attempt)
        self.release([offer for offer in self._slots.offers() if self.is_held(offer)])

    def is_held(self, offer: Attempt) -> bool:
        """Whether the server made this offer without knowing of a hold that may apply to it."""
        if not self._holding:
            return False
        # Once a `finish` is acknowledged, the server applies the hold.
        self._holding = [attempt for attempt in self._holding if attempt.attempt_id in self._slots]
        return any(attempt.task["queue_id"] == offer.task["queue_id"] for attempt in self._holding)

    def release_started(self) -> None:
        """Release the waiting offers that the server has started. Only the worker knows that they have not run."""
        self.release([attempt for attempt in self._slots if attempt.phase is Phase.STARTED_AHEAD])

    def drop_all(self) -> None:
        """Give up all offers. The `drain` or `resize` that follows makes the server release the unstarted ones."""
        self.release_started()
        for attempt in self._slots.offers():
            self._slots.remove(attempt)
