"""Queues what a worker has to send, and packs it into frames.

`WorkerProtocol.frames` calls the `…_frames` methods. Each returns as many frames as the limits on unanswered requests
allow, and leaves the rest queued.

A *frame* is the JSON text of one message. `Requests.batch` removes from a queue what fits into one frame, and returns
that frame. `node_inquires`, `node_starts_next` and the `with_…` arguments say which optional members the server
supports. With `node_starts_next`, a `finish` also starts the attempt that takes over the slot.
"""

from collections import deque
from collections.abc import Iterator
from functools import partial
from itertools import islice, takewhile
from typing import TypeVar

from orbit_sdk.limits import MESSAGE_ITEMS_MAX
from orbit_sdk.worker.session.attempts import Attempt, StepReport
from orbit_sdk.worker.session.messages import (
    WINDOW_BYTES,
    Requests,
    finish_and_next_item,
    finish_item,
    log_item,
    release_item,
)

T = TypeVar("T")

_LOG_ROUND_SECONDS = 1.0  # How often the log lines of running attempts are sent.
_LOG_ITEMS_PER_FRAME = 2  # Two items of the maximum size fit into a frame, even when every character is escaped.


class Outgoing:
    """The items that wait to be sent. Once sent, they are in `requests` until the server replies."""

    def __init__(self, requests: Requests) -> None:
        self._requests = requests
        self.starts: deque[Attempt] = deque()
        self.steps: deque[StepReport] = deque()
        self.finishes: deque[Attempt] = deque()
        self.releases: deque[Attempt] = deque()
        self.progress: deque[Attempt] = deque()  # Renewed early, because a renewal carries the progress.
        self.logs: dict[str, Attempt] = {}  # The attempts with unsent log lines, by id.
        self.is_drain_due = False  # Whether the message `drain` must be sent.
        self._next_log_round_at = 0.0  # When the next periodic round of log lines begins.
        self._ids_left_in_log_round: deque[str] = deque()  # The ids in `logs` whose lines are due.

    def start_frames(self) -> list[str]:
        frames = []
        while self.starts and self._requests.has_room:
            frames.append(self._requests.batch("start", self.starts, lambda attempt: attempt.lease_item))
        return frames

    def step_frames(self, *, node_inquires: bool) -> list[str]:
        frames = []
        while self.steps and self._requests.has_room_for("step"):
            frame = self._requests.batch("step", self.steps, lambda report: report.item(node_inquires=node_inquires))
            frames.append(frame)
        return frames

    def finish_frames(
        self, now: float, *, node_starts_next: bool, with_retry_request: bool, with_wait_cause: bool
    ) -> list[str]:
        """Return the queued results in their order, up to the first attempt that still has unsent log lines."""
        encode = finish_and_next_item if node_starts_next else finish_item
        item_of = partial(encode, with_retry_request=with_retry_request, with_wait_cause=with_wait_cause)
        frames = []
        sendable = deque(takewhile(lambda attempt: attempt.attempt_id not in self.logs, self.finishes))
        sendable_count = len(sendable)
        while sendable and self._requests.has_room_for("finish"):
            frames.append(self._requests.batch("finish", sendable, item_of, sent_at=now))
        sent_count = sendable_count - len(sendable)
        for _ in range(sent_count):
            self.finishes.popleft()
        return frames

    def next_finishes(self) -> Iterator[Attempt]:
        """Yield the attempts whose `finish` can be sent soon, because few bytes of results are ahead of it."""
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
            frames.append(self._requests.batch("release", self.releases, release_item))
        return frames

    def drain_frames(self) -> list[str]:
        if not self.is_drain_due or not self._requests.has_room:
            return []
        self.is_drain_due = False
        return [self._requests.frame("drain")]

    def log_frames(self, now: float, *, server_accepts_logs: bool) -> list[str]:
        """Return the log lines that are due: once a second, and before their attempt's `finish`.

        They are never sent twice, and they are dropped if the server does not accept logs.
        """
        if now >= self._next_log_round_at and not self._ids_left_in_log_round:
            self._next_log_round_at = now + _LOG_ROUND_SECONDS
            self._ids_left_in_log_round.extend(self.logs)
        frames = []
        due = self._take_attempts_with_due_logs()
        while self._requests.has_bytes_left_for("log"):
            # `log_item` takes the lines out of the attempt, so it is called even if they are not sent.
            items = [log_item(attempt) for attempt in islice(due, _LOG_ITEMS_PER_FRAME)]
            if not items:
                break
            if server_accepts_logs:
                frames.append(self._requests.frame("log", (), items))
        return frames

    def _take_attempts_with_due_logs(self) -> Iterator[Attempt]:
        """Remove and yield the attempts whose lines are due, beginning with those that delay a `finish`."""
        for attempt in self.finishes:
            if attempt.attempt_id in self.logs:
                yield self.logs.pop(attempt.attempt_id)
        while self._ids_left_in_log_round:
            attempt_id = self._ids_left_in_log_round.popleft()
            if attempt_id in self.logs:
                yield self.logs.pop(attempt_id)


def take_batch(queue: deque[T]) -> list[T]:
    """Remove and return as many items as one message may contain."""
    return [queue.popleft() for _ in range(min(MESSAGE_ITEMS_MAX, len(queue)))]
