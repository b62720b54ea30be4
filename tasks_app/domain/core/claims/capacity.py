"""Works out how many tasks a claim may take, from the limits of its queues and their application.

The limits are read without locks. The transaction checks them again when it updates the counters, and raises
`RunningLimit` if the claim has exceeded one.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from tasks_app.databases.transactions import Tx
from tasks_app.domain.core.claims.values import ClaimRequest, EmptyReason
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records.rows import TaskRow
from tasks_app.domain.limits.queue_limits import QueueLimits, is_scarce
from tasks_app.domain.limits.start_limits import Starts, read_budgets
from tasks_app.states import Policy


@dataclass(slots=True)
class Limits:
    """Which kinds of limits the application or any of the claim's queues has."""

    has_start_rate: bool = False
    has_max_running: bool = False
    is_scarce: bool = False
    scarce_keys: set[tuple[str, str]] = field(default_factory=set)  # (queue, fairness key)
    # A fairness key with waiting tasks is paused or at a limit.
    has_blocked_keys: bool = False

    @property
    def has_fairness_limits(self) -> bool:
        return self.has_blocked_keys or bool(self.scarce_keys)

    @property
    def has_any_limit(self) -> bool:
        return self.has_max_running or self.has_start_rate or self.has_fairness_limits

    def is_limited(self, task: TaskRow) -> bool:
        """Whether the task would keep another worker from a scarce start while it waits in the reserve."""
        return self.is_scarce or (task.queue_id, task.fairness_key) in self.scarce_keys


@dataclass(slots=True)
class Contention:
    """What a claim knows about concurrent claims, which may lock its candidates first."""

    spares: int = 0  # how many to read
    passed: set[str] = field(default_factory=set)  # the IDs of passed tasks, which later reads may still return


@dataclass(slots=True)
class Fairness:
    """Which queues have fairness keys, and whether the worker may take another task of a slow key.

    A key is identified by (queue, fairness key).
    """

    queues: set[str] = field(default_factory=set)  # those that have tasks with fairness keys
    free_slots: int = 0
    slow_keys: frozenset[tuple[str, str | None]] = frozenset()
    busy_keys: set[tuple[str, str | None]] = field(default_factory=set)  # the keys that occupy a slot
    needs_free_slot: bool = False
    before_slow_key: int = 0  # with `needs_free_slot`, how many tasks precede the slow key's

    def lacks_free_slot(self, task: TaskRow) -> bool:
        key = (task.queue_id, task.fairness_key)
        return self.free_slots < 1 and key in self.slow_keys and key in self.busy_keys

    def take_slot(self, task: TaskRow) -> None:
        self.free_slots = max(0, self.free_slots - 1)
        if task.queue_id in self.queues:
            self.busy_keys.add((task.queue_id, task.fairness_key))


@dataclass(slots=True)
class Capacity:
    """How many more tasks a claim may take. A queue is *open* while it has capacity."""

    remaining: int = 0  # in all queues together
    urgent_left: int = 0  # how many of those may have a priority above 0
    by_queue: dict[str, int] = field(default_factory=dict)
    weights: dict[str, int] = field(default_factory=dict)  # by which the open queues share the claim
    has_tiers: bool = False  # the namespace is STRICT
    paused_handlers: frozenset[int] = frozenset()

    reason: EmptyReason | None = None  # why the first closed queue is closed
    retry_at: int | None = None  # when a start rate or a hold allows the next start
    may_have_more: bool = False  # The claim stopped before it had seen all tasks that it might take.

    limits: Limits = field(default_factory=Limits)
    contention: Contention = field(default_factory=Contention)
    fairness: Fairness = field(default_factory=Fairness)

    def is_open(self, queue_id: str) -> bool:
        return self.by_queue.get(queue_id, 0) > 0

    def retry_by(self, start_at: int | None) -> None:
        if start_at is not None and (self.retry_at is None or start_at < self.retry_at):
            self.retry_at = start_at

    def subtract(self, task: TaskRow) -> None:
        self.remaining -= 1
        self.by_queue[task.queue_id] -= 1
        self.fairness.take_slot(task)
        if task.priority > 0:
            self.urgent_left -= 1


def from_gates(ledger: Ledger, request: ClaimRequest, queues: Mapping[str, QueueLimits]) -> Capacity:
    """Returns a claim's initial capacity, counting this transaction's unwritten changes."""
    tx = ledger.tx
    rows = [_after_changes(ledger, limits) for limits in queues.values()]
    if not rows:
        return Capacity()
    application = rows[0].application  # All the queues belong to one namespace.
    gates = [application, *(row.queue for row in rows)]
    capacity = Capacity(
        urgent_left=request.max_urgent,
        paused_handlers=frozenset(rows[0].paused_handlers),
        has_tiers=request.claimant.policy is Policy.STRICT,
        limits=Limits(
            has_start_rate=any(gate.budget is not None for gate in gates),
            has_max_running=any(gate.max_running is not None for gate in gates),
            is_scarce=any(is_scarce(gate, request.limit) for gate in gates),
        ),
        fairness=Fairness(free_slots=request.free_slots, slow_keys=request.slow_keys),
    )
    application_id = request.claimant.application_id
    starts = read_budgets(tx, application_id, queues.keys()) if capacity.limits.has_start_rate else {}

    # An empty claim reports one reason. A pause goes before a concurrency limit, and that before a start rate. So the
    # application's limit is the reason only if some queue is not paused, and its start rate only if some queue is
    # neither paused nor full.
    unpaused = [row for row in rows if not row.paused]
    limit = request.limit
    if application.free_permits is not None:
        limit = min(limit, application.free_permits)
        if limit < 1 and unpaused:
            return Capacity(reason=EmptyReason.APPLICATION_LIMIT)
    if application_id in starts:
        limit = min(limit, starts[application_id].free(tx.now_us))
        if limit < 1 and any(not row.queue.is_full for row in unpaused):
            return Capacity(reason=EmptyReason.START_RATE, retry_at=starts[application_id].next_at(tx.now_us))

    for row in rows:
        why_closed = _add_queue(tx, capacity, row, wanted=request.limit, starts=starts.get(row.queue_id))
        capacity.reason = capacity.reason or why_closed
    capacity.remaining = limit if capacity.by_queue else 0
    return capacity


def _after_changes(ledger: Ledger, limits: QueueLimits) -> QueueLimits:
    return limits._replace(
        queue=limits.queue.after(ledger.counters.running_change(limits.queue_id)),
        application=limits.application.after(ledger.counters.running_change(limits.application_id)),
    )


def _add_queue(
    tx: Tx, capacity: Capacity, row: QueueLimits, *, wanted: int, starts: Starts | None
) -> EmptyReason | None:
    """Adds an open queue to `capacity`, or returns why the queue is closed."""
    queue = row.queue
    if row.paused:
        return EmptyReason.QUEUE_PAUSED
    if row.held_until is not None:
        capacity.retry_by(row.held_until)
        return EmptyReason.QUEUE_HELD
    if queue.is_full:
        return EmptyReason.QUEUE_LIMIT
    free = wanted if queue.free_permits is None else queue.free_permits
    if starts is not None:
        free = min(free, starts.free(tx.now_us))
        if free < 1:
            capacity.retry_by(starts.next_at(tx.now_us))
            return EmptyReason.START_RATE
    capacity.by_queue[row.queue_id] = free
    capacity.weights[row.queue_id] = row.weight
    if row.has_fairness_keys:
        capacity.fairness.queues.add(row.queue_id)
    return None
