"""Tracks attempts whose outcome is known, but whose observers or cleanup still run.

Observers normally end at once. The outcome is reported after them, so that whoever reads it also sees their effects.
"""

from orbit_sdk.worker.running.execution import KnownOutcome
from orbit_sdk.worker.session.attempts import Attempt
from orbit_sdk.worker.session.lease_clock import LeaseClock, elapsed

WAIT_SECONDS = 1.0
# The manual promises that a project's signal receivers run before the report, so an outcome waits longer for them.
RECEIVERS_SECONDS = 30.0
REPORT_SECONDS = 3.0  # An outcome stops waiting this long before its lease or the drain ends.
HANG_SECONDS = 60.0  # Observers that still run this long after the report are not expected to end.


class LingeringAttempts:
    """Except for `note_outcome`, it is used only in the connection's loop."""

    def __init__(self, leases: LeaseClock) -> None:
        self._leases = leases
        self._known: dict[Attempt, tuple[float, KnownOutcome]] = {}
        self._reported_at: dict[Attempt, float] = {}

    def __len__(self) -> int:
        return len(self._reported_at)

    def note_outcome(self, attempt: Attempt, outcome: KnownOutcome, has_receivers: bool) -> None:
        due_at = elapsed() + WAIT_SECONDS
        if has_receivers:
            due_at = max(due_at, min(elapsed() + RECEIVERS_SECONDS, self._leases.time_limit(attempt)))
        self._known.setdefault(attempt, (due_at, outcome))

    def take_due(self, now: float, drain_ends_at: float) -> list[tuple[Attempt, KnownOutcome]]:
        due = []
        for attempt, (due_at, outcome) in self._known.copy().items():
            latest = min(attempt.lease_ends_at, drain_ends_at) - REPORT_SECONDS
            if attempt not in self._reported_at and now >= min(due_at, latest):
                self._reported_at[attempt] = now
                due.append((attempt, outcome))
        return due

    def ended(self, attempt: Attempt) -> bool:
        """Forget the attempt, and return whether it was already reported."""
        self._known.pop(attempt, None)
        return self._reported_at.pop(attempt, None) is not None

    def hanging(self, now: float) -> int:
        return sum(now - reported_at >= HANG_SECONDS for reported_at in self._reported_at.values())
