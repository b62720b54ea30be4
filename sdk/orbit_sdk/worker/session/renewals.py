"""Decides when leases are renewed. Progress is sent with a renewal, so new progress makes one early.

Handlers without a lease (`LateWork.running`) are renewed too, only to show that they still run. The server rejects
progress after a `finish`, so `finish_after_progress` queues that once the last progress has been sent.
"""

from collections import deque

from orbit_sdk.contract.worker_frames import Renew
from orbit_sdk.worker.session.attempts import Attempt
from orbit_sdk.worker.session.lease_clock import LeaseClock
from orbit_sdk.worker.session.messages import Requests, renewal_item
from orbit_sdk.worker.session.outgoing import LateWork, Outgoing, take_batch
from orbit_sdk.worker.session.slots import Slots

PROGRESS_SECONDS = 1.0


class Renewals:
    def __init__(
        self, slots: Slots, leases: LeaseClock, late: LateWork, outgoing: Outgoing, requests: Requests
    ) -> None:
        self._slots = slots
        self._leases = leases
        self._late = late
        self._outgoing = outgoing
        self._requests = requests
        self.next_scan_at = 0.0
        self._next_progress_at = 0.0

    def lease_frames(self, now: float) -> list[str]:
        if now < self.next_scan_at:
            return []
        # A scan visits every attempt, so scans are spaced out.
        self.next_scan_at = now + self._leases.lease_seconds / 15
        renewable = (*self._slots.leased, *self._late.running)
        due = deque(attempt for attempt in renewable if attempt.renew_at <= now)
        frames = []
        while due:
            frames.append(self._renew_frame(take_batch(due), now))
        return frames

    def progress_frames(self, now: float) -> list[str]:
        """Return the renewals that carry progress: an attempt's first and last at once, and others periodically."""
        due = self._outgoing.progress
        if now >= self._next_progress_at:
            self._next_progress_at = now + PROGRESS_SECONDS
            queued = set(due)
            due.extend(attempt for attempt in self._slots if attempt.progress is not None and attempt not in queued)
        frames = []
        while due and self._requests.has_room_for_progress:
            batch = dict.fromkeys(take_batch(due))
            # A renewal may have sent an attempt's progress meanwhile, or it may have been dropped.
            attempts = [attempt for attempt in batch if attempt.progress and attempt.attempt_id in self._slots]
            if attempts:
                frames.append(self._renew_frame(attempts, now))
        return frames

    def _renew_frame(self, attempts: list[Attempt], now: float) -> str:
        for attempt in attempts:
            # Only the reply to a renewal can tell an awaited attempt without a lease to stop, so it asks at every scan.
            is_polling = attempt.lost and attempt.is_awaited
            attempt.renew_at = now if is_polling else now + self._leases.lease_seconds / 3
        return self._requests.frame(Renew, list(map(renewal_item, attempts)), subjects=attempts, sent_at=now)


def finish_after_progress(attempt: Attempt, outgoing: Outgoing) -> None:
    if attempt.finish_awaits_progress and attempt.progress is None:
        attempt.finish_awaits_progress = False
        outgoing.finishes.append(attempt)
