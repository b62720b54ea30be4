"""The input and the result of a claim."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

from tasks_app.databases.transactions import Tx
from tasks_app.domain.core.records.rows import TaskRow
from tasks_app.rules.attempt_items import Claimant, Starter


class EmptyReason(Enum):
    NO_WORK = "no_work"
    QUEUE_PAUSED = "queue_paused"
    QUEUE_HELD = "queue_held"
    APPLICATION_LIMIT = "application_limit"
    QUEUE_LIMIT = "queue_limit"  # the queue has reached its `max_running`, or other claims kept using up a limit
    START_RATE = "start_rate"
    KEY_LIMIT = "key_limit"  # a fairness key is paused, or is at or near one of its limits


class Candidate(NamedTuple):
    """Candidates sort in the order in which they are claimed."""

    tier: int
    position: int  # `dispatch_at`, or its place in the turns that fairness keys take
    available_at: int
    task_id: str
    queue_id: str

    @property
    def is_urgent(self) -> bool:
        return self.tier < 0


# Chooses the tasks of a claim, given the candidates, the limit, the weights by queue, and the limit for urgent tasks.
Allocate = Callable[[Sequence[Candidate], int, Mapping[str, int], int], list[Candidate]]
# Takes the candidates that a claim has room for, and the number of claimable tasks that are unwritten. Returns how many
# the claim may take. The rest are left to other workers.
Share = Callable[[Tx, Sequence[Candidate], int], int]


def in_order(
    candidates: Sequence[Candidate], limit: int, weights: Mapping[str, int], urgent_limit: int
) -> list[Candidate]:
    return cap_urgent(sorted(candidates), urgent_limit)[:limit]


def cap_urgent(candidates: Sequence[Candidate], urgent_limit: int) -> list[Candidate]:
    urgent = [candidate for candidate in candidates if candidate.is_urgent]
    excess = {candidate.task_id for candidate in urgent[urgent_limit:]}
    return [candidate for candidate in candidates if candidate.task_id not in excess]


@dataclass(frozen=True, slots=True)
class UnsafeStarts:
    """Lets one claim make unsafe starts: for free slots once the worker `is_alive`, and otherwise up to `limit`.

    `is_alive` says whether the worker has sent a message during this claim. It never waits.

    `tasks` collects every admitted task, even if its transaction is rolled back or its COMMIT gets no reply. Such a
    task may be RUNNING although no worker gets it, and would become UNKNOWN when its lease expires. So the caller must
    release each one that the claim has not offered.
    """

    limit: int | None  # None if the worker is in no backlog, and so none may be withheld
    is_alive: Callable[[], bool] = lambda: False
    tasks: list[TaskRow] = field(default_factory=list)

    @property
    def may_withhold(self) -> bool:
        return self.limit is not None

    def admit(self, task: TaskRow) -> bool:
        # A retried transaction repeats its tasks.
        task_ids = {task.task_id, *(admitted.task_id for admitted in self.tasks)}
        if len(task_ids) > (self.limit or 0):
            return False
        self.tasks.append(task)
        return True


@dataclass(frozen=True, slots=True)
class ClaimRequest:
    """A session's request for up to `limit` tasks, of one queue (AGED) or of all its queues (STRICT)."""

    claimant: Claimant
    queue_ids: tuple[str, ...]
    limit: int
    urgent_limit: int | None = None  # how many may be urgent, so that slots stay free for the others
    allocate: Allocate = in_order
    starter: Starter | None = None  # set if the claim may start tasks, and not only reserve them
    starts_ahead: bool = False  # whether it may also start tasks that still have to wait for a slot
    unsafe_starts: UnsafeStarts | None = None
    free_slots: int = 0  # how many of the tasks can run at once
    slow_keys: frozenset[tuple[str, str | None]] = frozenset()  # (queue, fairness key)
    is_speculative: bool = False  # no work is expected
    share: Share | None = None

    @property
    def is_empty(self) -> bool:
        return not self.claimant.handler_refs or not self.queue_ids or self.limit < 1

    @property
    def max_urgent(self) -> int:
        return self.limit if self.urgent_limit is None else self.urgent_limit


@dataclass(frozen=True, slots=True)
class Offer:
    task: TaskRow
    payload: str
    payload_version: str
    resource_key: str | None
    traceparent: str | None
    parent_queue_id: str | None = None  # None without a parent, or if the parent was deleted
    is_limited: bool = False  # it takes a scarce permit, which another worker may be waiting for
    suits_unsafe_start: bool = False  # it is an unsafe start, or would be but for `UnsafeStarts.limit`


@dataclass(frozen=True, slots=True)
class ClaimOutcome:
    offers: tuple[Offer, ...]
    reason: EmptyReason | None = None  # ignore it if there are offers
    retry_at: int | None = None  # when a start rate or hold that cut the claim short allows another start, if known
    may_have_more: bool = False  # the search stopped early, so another claim may find tasks
    needs_free_slot: bool = False  # the claim stopped before a task of a slow key
    left_to_others: bool = False  # `share` has left some tasks to other workers
    is_unlimited: bool = False  # no limit or resource key applied, so finishing a task unblocks no other
    has_start_rate: bool = False  # a start rate applied, and must be checked again before the commit
