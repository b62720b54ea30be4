"""Tracks the attempts whose code blocks: stuck handlers, and lingering attempts. Python cannot kill their threads.

The server keeps some tasks RUNNING while their handler is stuck (`Attempt.keeps_place`), and other tasks may wait for
them. Such a handler is *hopeless* once it has far outlasted its timeout (`hard_deadline`) or its task's deadline
(`expires_at`). Only a restart then ends its task.
"""

from collections.abc import Iterator

from orbit_sdk.errors import OrbitError
from orbit_sdk.worker.running.execution import KnownOutcome
from orbit_sdk.worker.session.attempts import Attempt
from orbit_sdk.worker.session.lease_clock import OVERDUE_SECONDS, LeaseClock, elapsed

GRACE_SECONDS = 5.0  # A handler is stuck if it still runs this long after its attempt has ended.
AFTER_TIMEOUT_SECONDS = 60.0  # A stuck handler is hopeless this long after its timeout.
# The wait after a deadline is longer, because the function may have started just before it.
AFTER_DEADLINE_SECONDS = 600.0

WAIT_SECONDS = 1.0  # An outcome waits this long for its observers.
# The manual promises that a project's signal receivers run before the report, so an outcome waits longer for them.
RECEIVERS_SECONDS = 30.0
REPORT_SECONDS = 3.0  # An outcome stops waiting this long before its lease or the drain ends.
HANG_SECONDS = 60.0  # Observers that still run this long after the report are not expected to end.


class WorkerStuck(OrbitError):
    """The worker drained because handlers, their cleanup or an event loop stayed blocked. Only a restart helps."""


def hopeless_at(attempt: Attempt) -> float:
    return min(attempt.hard_deadline + AFTER_TIMEOUT_SECONDS, attempt.expires_at + AFTER_DEADLINE_SECONDS)


class StuckHandlers:
    """Watches the handlers that were cancelled, to find those that do not stop."""

    def __init__(self) -> None:
        # The value is when the attempt was found lost or timed out, if it has been.
        self._watched: dict[Attempt, float | None] = {}
        self._stuck: set[Attempt] = set()

    def __len__(self) -> int:
        return len(self._stuck)

    def __iter__(self) -> Iterator[Attempt]:
        return iter(self._stuck)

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
            if attempt.keeps_place and now >= hopeless_at(attempt):
                return attempt
        return None

    def newly_stuck(self, now: float) -> list[Attempt]:
        """Mark the handlers whose grace period is over as stuck, and return their attempts."""
        found = []
        for attempt, ended_at in list(self._watched.items()):
            if ended_at is None:
                # An attempt whose lease has expired only by the worker's clock has not ended, because the server may
                # still accept its result.
                has_ended = (attempt.lost and not attempt.outlives_lease) or now >= attempt.hard_deadline
                if has_ended:
                    self._watched[attempt] = now
            # After a timeout, the grace period is only OVERDUE_SECONDS.
            elif now >= min(ended_at + GRACE_SECONDS, attempt.hard_deadline + OVERDUE_SECONDS):
                del self._watched[attempt]
                self._stuck.add(attempt)
                found.append(attempt)
        return found


class LingeringAttempts:
    """Tracks the attempts whose outcome is known, but whose observers or cleanup still run.

    Observers normally end at once. The outcome is reported after them, so that whoever reads it also sees their
    effects. Except for `note_outcome`, this is used only in the connection's loop.
    """

    def __init__(self, leases: LeaseClock) -> None:
        self._leases = leases
        self._known: dict[Attempt, tuple[float, KnownOutcome]] = {}  # with the time at which to report it
        self._reported_at: dict[Attempt, float] = {}  # those that were reported, and so linger

    def __len__(self) -> int:
        return len(self._reported_at)

    def note_outcome(self, attempt: Attempt, outcome: KnownOutcome, has_receivers: bool) -> None:
        """Keep a handler's outcome, to report it if the observers take too long.

        `has_receivers` means that Django signal receivers are among them.
        """
        due_at = elapsed() + WAIT_SECONDS
        if has_receivers:
            due_at = max(due_at, min(elapsed() + RECEIVERS_SECONDS, self._leases.time_limit(attempt)))
        self._known.setdefault(attempt, (due_at, outcome))

    def take_due(self, now: float, drain_ends_at: float) -> list[tuple[Attempt, KnownOutcome]]:
        """Return the outcomes that must not wait for their observers any longer, and count them as reported."""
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
