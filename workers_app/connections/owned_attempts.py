"""Tracks the attempts that one connection owns, and when each lease, deadline or timeout expires.

Times are by the database's clock. This is only bookkeeping: the database decides who may run a task.
"""

import heapq
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import Enum, auto
from itertools import count
from typing import Self

from tasks_app.domain.core.records.rows import TaskRow
from tasks_app.rules.attempt_items import AttemptRef
from tasks_app.states import TaskState
from workers_app.protocol.server_messages import CancelReason, RevokeReason

# An expired lease has a RevokeReason. A passed deadline or timeout has a CancelReason.
ExpiryReason = RevokeReason | CancelReason


class Stage(Enum):
    QUEUED = auto()  # Its offer has not been sent.
    WITHDRAWN = auto()  # It is being released, so its offer will not be sent.
    OFFERED = auto()
    REPORTED = auto()  # Its `finish` has arrived, so it occupies no slot.


@dataclass(slots=True)
class OwnedAttempt:
    attempt_id: str
    task_id: str
    fencing_token: int
    queue_id: str
    priority: int
    is_running: bool
    lease_until: int
    fairness_key: str | None = None
    is_in_sequence: bool = False
    started_at: int | None = None
    deadline_at: int | None = None
    attempt_timeout_ms: int | None = None
    timeout_at: int | None = None
    stage: Stage = Stage.OFFERED
    suits_unsafe_start: bool = False
    # Rises with each early renewal, and falls with each on time. Above a limit, the worker's replies are delayed.
    early_renewals: int = 0
    renewed_at: int = 0  # 0 until the first renewal
    cancels_sent: frozenset[CancelReason] = frozenset()

    @classmethod
    def of(cls, task: TaskRow, *, is_delivered: bool) -> Self:
        return cls(
            attempt_id=task.attempt_id or "",
            task_id=task.task_id,
            fencing_token=task.fencing_token,
            queue_id=task.queue_id,
            priority=task.priority,
            is_running=task.state is TaskState.RUNNING,
            lease_until=task.lease_until or 0,
            fairness_key=task.fairness_key,
            is_in_sequence=task.sequence_key is not None,
            started_at=task.started_at,
            deadline_at=task.deadline_at,
            attempt_timeout_ms=task.attempt_timeout_ms,
            timeout_at=task.attempt_timeout_at,
            stage=Stage.OFFERED if is_delivered else Stage.QUEUED,
        )

    @property
    def is_delivered(self) -> bool:
        return self.stage in (Stage.OFFERED, Stage.REPORTED)

    @property
    def is_unsafe_start(self) -> bool:
        return self.is_running and self.suits_unsafe_start

    @property
    def is_withheld(self) -> bool:
        return self.stage is Stage.QUEUED and self.is_unsafe_start

    def as_ref(self, namespace_id: str) -> AttemptRef:
        """Identifies the attempt for a release. Release a running one only if its offer was never sent."""
        return AttemptRef(
            self.task_id, self.attempt_id, self.fencing_token, namespace_id, unsent=self.is_running, may_be_unsafe=True
        )


class OwnedAttempts:
    """`on_first` is called when an attempt is added while there are none."""

    def __init__(self, on_first: Callable[[], None] = lambda: None) -> None:
        self._on_first = on_first
        # These count the attempts that are running, are urgent, and suit an unsafe start.
        self.running = 0
        self.urgent = 0
        self.suiting_unsafe_starts = 0
        self._attempts: dict[str, OwnedAttempt] = {}  # in the order of their claims
        self._by_task: dict[str, str] = {}
        self._expiries: list[tuple[int, int, str, ExpiryReason]] = []  # a heap of (time, number, attempt id, reason)
        self._numbers = count(1)

    def __len__(self) -> int:
        return len(self._attempts)

    def __iter__(self) -> Iterator[OwnedAttempt]:
        return iter(list(self._attempts.values()))

    @property
    def in_slots(self) -> int:
        """How many occupy a slot of the worker, or wait there for one."""
        return sum(attempt.stage is Stage.OFFERED for attempt in self._attempts.values())

    @property
    def reported(self) -> int:
        return sum(attempt.stage is Stage.REPORTED for attempt in self._attempts.values())

    def get(self, attempt_id: str) -> OwnedAttempt | None:
        return self._attempts.get(attempt_id)

    def find(self, ref: AttemptRef) -> OwnedAttempt | None:
        attempt = self._attempts.get(ref.attempt_id)
        return attempt if attempt is not None and attempt.fencing_token == ref.fencing_token else None

    def of_task(self, task_id: str) -> OwnedAttempt | None:
        return self._attempts.get(self._by_task.get(task_id, ""))

    def add(self, attempt: OwnedAttempt) -> None:
        if not self._attempts:
            self._on_first()
        self.drop(attempt.attempt_id)
        self._attempts[attempt.attempt_id] = attempt
        # The task is not known if this connection saw only the attempt's start, and not its claim.
        if attempt.task_id:
            self._by_task[attempt.task_id] = attempt.attempt_id
        self.running += attempt.is_running
        self.urgent += attempt.priority > 0
        self.suiting_unsafe_starts += attempt.suits_unsafe_start
        self._watch(attempt.lease_until, attempt, RevokeReason.LEASE_LOST)
        if attempt.is_running:
            self._watch_limits(attempt)

    def drop(self, attempt_id: str) -> OwnedAttempt | None:
        attempt = self._attempts.pop(attempt_id, None)
        if attempt is not None:
            self.running -= attempt.is_running
            self.urgent -= attempt.priority > 0
            self.suiting_unsafe_starts -= attempt.suits_unsafe_start
            if self._by_task.get(attempt.task_id) == attempt_id:
                del self._by_task[attempt.task_id]
        return attempt

    def started(self, attempt: OwnedAttempt, *, lease_until: int, started_at: int) -> None:
        """Records a start. `started_at` may be late, but never early, so that no timeout fires too soon."""
        self.extended(attempt, lease_until=lease_until)
        if not attempt.is_running:
            attempt.is_running, attempt.started_at = True, started_at
            if attempt.attempt_id in self._attempts:
                self.running += 1
            if attempt.attempt_timeout_ms is not None:
                attempt.timeout_at = started_at + attempt.attempt_timeout_ms * 1000
            self._watch_limits(attempt)

    def extended(self, attempt: OwnedAttempt, *, lease_until: int) -> None:
        """Records the lease's new end. A later end needs no new timer: `due` sets one when the old timer expires."""
        if lease_until < attempt.lease_until:
            self._watch(lease_until, attempt, RevokeReason.LEASE_LOST)
        attempt.lease_until = lease_until

    def unstarted_newest_first(self) -> list[OwnedAttempt]:
        newest_first = reversed(self._attempts.values())
        return [attempt for attempt in newest_first if not (attempt.is_running and attempt.is_delivered)]

    def due(self, now_us: int) -> list[tuple[str, ExpiryReason]]:
        """Removes and returns the expiries that have passed, as (attempt ID, reason)."""
        expiries = []
        while self._expiries and self._expiries[0][0] <= now_us:
            _, _, attempt_id, reason = heapq.heappop(self._expiries)
            attempt = self._attempts.get(attempt_id)
            if attempt is None:
                continue
            if reason is RevokeReason.LEASE_LOST and attempt.lease_until > now_us:
                self._watch(attempt.lease_until, attempt, RevokeReason.LEASE_LOST)
            else:
                expiries.append((attempt_id, reason))
        return expiries

    def _watch_limits(self, attempt: OwnedAttempt) -> None:
        if attempt.deadline_at is not None:
            self._watch(attempt.deadline_at, attempt, CancelReason.DEADLINE)
        if attempt.timeout_at is not None:
            self._watch(attempt.timeout_at, attempt, CancelReason.ATTEMPT_TIMEOUT)

    def _watch(self, at: int, attempt: OwnedAttempt, reason: ExpiryReason) -> None:
        heapq.heappush(self._expiries, (at, next(self._numbers), attempt.attempt_id, reason))
