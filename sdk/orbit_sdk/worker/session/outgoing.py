"""Queues what a worker has to send, and packs it into frames. `Requests` limits how much may be unanswered.

A task's progress has no message of its own. It is sent with a renewal of the lease, so new progress causes an early
renewal. The server rejects progress after a `finish`, so the `finish` waits until the last progress has been answered.
"""

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import islice, takewhile

from orbit_sdk.contract.limits import MESSAGE_ITEMS_MAX
from orbit_sdk.contract.worker_frames import Drain, Fetch, Finish, Log, Release, Renew, Start, Step
from orbit_sdk.worker.session.attempts import Attempt, StepReport
from orbit_sdk.worker.session.lease_clock import LeaseClock
from orbit_sdk.worker.session.messages import (
    WINDOW_BYTES,
    Requests,
    fetch_members,
    finish_item,
    log_item,
    release_item,
    renewal_item,
    start_item,
)
from orbit_sdk.worker.session.slots import Slots

_LOG_ROUND_SECONDS = 1.0
_LOG_ITEMS_PER_FRAME = 2  # Two items of the maximum size fit into a frame, even when every character is escaped.

PROGRESS_SECONDS = 1.0


class Outgoing:
    def __init__(self, requests: Requests) -> None:
        self._requests = requests
        self.starts: deque[Attempt] = deque()
        self.fetches: deque[Attempt] = deque()  # the attempts that need another page of their recorded steps
        self.steps: deque[StepReport] = deque()
        self.finishes: deque[Attempt] = deque()
        self.releases: deque[Attempt] = deque()
        self.progress: deque[Attempt] = deque()  # the attempts whose progress is due to be sent
        self.logs: dict[str, Attempt] = {}  # the attempts with unsent log lines, by ID
        self.is_drain_due = False
        self._next_log_round_at = 0.0
        self._ids_left_in_log_round: deque[str] = deque()

    def start_frames(self) -> list[str]:
        frames = []
        while self.starts and self._requests.has_room:
            frames.append(self._requests.batch(Start, self.starts, start_item))
        return frames

    def fetch_frames(self) -> list[str]:
        frames = []
        while self.fetches and self._requests.has_room_for_fetch:
            attempt = self.fetches.popleft()
            frames.append(self._requests.frame(Fetch, *fetch_members(attempt), subjects=[attempt]))
        return frames

    def step_frames(self) -> list[str]:
        frames = []
        while self.steps and self._requests.has_room_for("step"):
            frames.append(self._requests.batch(Step, self.steps, StepReport.item))
        return frames

    def finish_frames(self, now: float) -> list[str]:
        if not self.finishes:
            return []
        # Log lines go before their attempt's `finish`, and the finishes behind it wait too.
        sendable = deque(takewhile(self._has_no_unsent_logs, self.finishes))
        sendable_count = len(sendable)
        frames = []
        while sendable and self._requests.has_room_for("finish"):
            frames.append(self._requests.batch(Finish, sendable, finish_item, sent_at=now))

        # `batch` has removed the sent attempts only from the copy.
        sent_count = sendable_count - len(sendable)
        for _ in range(sent_count):
            self.finishes.popleft()
        return frames

    def _has_no_unsent_logs(self, attempt: Attempt) -> bool:
        return attempt.attempt_id not in self.logs

    def next_finishes(self) -> Iterator[Attempt]:
        """Yield the attempts whose `finish` is sent at once, and so can start a successor without delaying it.

        `WINDOW_BYTES` limits the size of the requests that may be unanswered.
        """
        if not self._requests.has_room_for("finish"):
            return
        bytes_ahead = 0
        for attempt in self.finishes:
            yield attempt
            if attempt.report is not None:
                bytes_ahead += len(attempt.report.result or attempt.report.details or "")
            if bytes_ahead > WINDOW_BYTES:
                return

    def release_frames(self) -> list[str]:
        frames = []
        while self.releases and self._requests.has_room:
            frames.append(self._requests.batch(Release, self.releases, release_item))
        return frames

    def drain_frames(self) -> list[str]:
        if not self.is_drain_due or not self._requests.has_room:
            return []
        self.is_drain_due = False
        return [self._requests.frame(Drain)]

    def log_frames(self, now: float, *, server_accepts_logs: bool) -> list[str]:
        """Return frames with the running attempts' lines once a round, and with the finished attempts' at once."""
        self._begin_log_round_if_due(now)
        if not self.logs:
            self._ids_left_in_log_round.clear()
            return []
        frames = []
        due_attempts = self._take_attempts_with_due_logs()
        while self._requests.has_bytes_left_for("log"):
            # `log_item` takes the lines out of the attempt, so it is called even if they are not sent.
            items = [log_item(attempt) for attempt in islice(due_attempts, _LOG_ITEMS_PER_FRAME)]
            if not items:
                break
            if server_accepts_logs:
                frames.append(self._requests.frame(Log, items))
        return frames

    def _begin_log_round_if_due(self, now: float) -> None:
        """In a *round*, each attempt sends its lines once, so that none crowds out another on a slow connection."""
        if now >= self._next_log_round_at and not self._ids_left_in_log_round:
            self._next_log_round_at = now + _LOG_ROUND_SECONDS
            self._ids_left_in_log_round.extend(self.logs)

    def _take_attempts_with_due_logs(self) -> Iterator[Attempt]:
        for attempt in self.finishes:
            if attempt.attempt_id in self.logs:
                yield self.logs.pop(attempt.attempt_id)
        while self._ids_left_in_log_round:
            attempt_id = self._ids_left_in_log_round.popleft()
            if attempt_id in self.logs:
                yield self.logs.pop(attempt_id)


def take_batch[T](queue: deque[T]) -> list[T]:
    return [queue.popleft() for _ in range(min(MESSAGE_ITEMS_MAX, len(queue)))]


@dataclass(slots=True)
class LateWork:
    """The attempts that have lost their leases, but still run or have results to send."""

    are_results_accepted: bool = False  # whether the server takes late results from this worker
    # The handlers that still run without a lease. The server refuses their renewals, but learns from them that they are
    # still running. It can then delay a retry, or the next task with the same key.
    running: set[Attempt] = field(default_factory=set)
    finishes: set[Attempt] = field(default_factory=set)  # Not acknowledged yet.
    # The unacknowledged results of steps with `once=True`.
    steps: set[StepReport] = field(default_factory=set)

    @property
    def has_results(self) -> bool:
        return self.are_results_accepted and bool(self.finishes or self.steps)


@dataclass(eq=False)
class Renewals:
    _slots: Slots
    _leases: LeaseClock
    _late: LateWork
    _outgoing: Outgoing
    _requests: Requests
    next_scan_at: float = 0.0
    _next_progress_at: float = 0.0

    def lease_frames(self, now: float) -> list[str]:
        """Scan the attempts, and return the renewals that are due. A lease is renewed after a third of its length."""
        if now < self.next_scan_at:
            return []
        # A scan visits every attempt, so there are only five in each such third.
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
    """Queue a `finish` that was waiting for the attempt's last progress, unless some is still unsent."""
    if attempt.finish_awaits_progress and attempt.progress is None:
        attempt.finish_awaits_progress = False
        outgoing.finishes.append(attempt)
