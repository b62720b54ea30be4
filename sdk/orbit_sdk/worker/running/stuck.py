"""Finds stuck handlers. Python cannot kill a thread or a coroutine.

The server keeps some tasks RUNNING while their handler is stuck (`Attempt.keeps_place`), and other tasks may wait for
them. Such a handler is *hopeless* once it has outlasted its time limit by far. Only a restart then ends its task.
"""

from orbit_sdk.errors import OrbitError
from orbit_sdk.worker.session.attempts import Attempt
from orbit_sdk.worker.session.lease_clock import OVERDUE_SECONDS

GRACE_SECONDS = 5.0
AFTER_TIMEOUT_SECONDS = 60.0
# A deadline says nothing about how long the function takes, and it may have started just before it.
AFTER_DEADLINE_SECONDS = 600.0


class WorkerStuck(OrbitError):
    """The worker drained because handlers, their cleanup or an event loop stayed blocked. Only a restart helps."""


class StuckHandlers:
    """Watches the handlers that were cancelled."""

    def __init__(self) -> None:
        # The value is when the attempt was found lost or timed out, if it has been.
        self._watched: dict[Attempt, float | None] = {}
        self._stuck: set[Attempt] = set()

    def __len__(self) -> int:
        return len(self._stuck)

    @property
    def watching(self) -> bool:
        return bool(self._watched or self._stuck)

    def watch(self, attempt: Attempt) -> None:
        if attempt not in self._stuck:
            self._watched.setdefault(attempt, None)

    def ended(self, attempt: Attempt) -> bool:
        """Return whether the attempt was stuck."""
        self._watched.pop(attempt, None)
        was_stuck = attempt in self._stuck
        self._stuck.discard(attempt)
        return was_stuck

    def find_hopeless(self, now: float) -> Attempt | None:
        for attempt in self._stuck:
            long_timed_out = now >= attempt.hard_deadline + AFTER_TIMEOUT_SECONDS
            long_expired = now >= attempt.expires_at + AFTER_DEADLINE_SECONDS
            if attempt.keeps_place and (long_timed_out or long_expired):
                return attempt
        return None

    def newly_stuck(self, now: float) -> list[Attempt]:
        """An expiry by the worker's clock alone does not count, because the server may still accept the result."""
        found = []
        for attempt, ended_at in list(self._watched.items()):
            if ended_at is None:
                has_ended = (attempt.lost and not attempt.outlives_lease) or now >= attempt.hard_deadline
                if has_ended:
                    self._watched[attempt] = now
            elif now >= min(ended_at + GRACE_SECONDS, attempt.hard_deadline + OVERDUE_SECONDS):
                del self._watched[attempt]
                self._stuck.add(attempt)
                found.append(attempt)
        return found
