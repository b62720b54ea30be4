"""Keeps a worker from taking tasks that others should get, in three cases.

`Spreading` shares a *spike*: more tasks than a worker has finished in the last second. If 20 slow tasks arrive for two
workers with 20 free slots each, the first to claim takes 10. A claim reads the peers' load only for a spike, for tasks
that it has left before, or for tasks that would have to wait in its reserve.

`SilentWorkerFilter` gives a silent worker only the tasks that stay claimable for a cycle. It is probably frozen, but it
may be the only worker. Every server claims for its free slots once per cycle, so no other worker is free for such a
task, and servers need not tell each other which workers are silent.

`Races` saves a server from claims that find nothing. It reads a busy event tail less often while other servers are
first to claim the tasks announced there.
"""

from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Collection, Mapping, Sequence
from math import inf
from typing import Final, NamedTuple

from tasks_app.databases.dialect import placeholders
from tasks_app.databases.transactions import Tx
from tasks_app.domain.core.claims.values import Allocate, Candidate, ClaimOutcome, EmptyReason, Share
from tasks_app.domain.queries.wait_reasons import Worker
from tasks_app.instants import US_PER_SECOND
from tasks_app.limits import CAPACITY_MAX
from tasks_app.rules.attempt_items import Claimant
from tasks_app.states import Lane
from workers_app.connected_workers import workers_at

PATIENCE_SECONDS_MAX: Final = 1.0
# If a task that a worker has left outlasts its patience, it leaves nothing to its peers for this long.
SUSPENSION_SECONDS: Final = 5.0
# If a prefetching worker finds that it need not leave any task, it skips that check for this long.
BACKLOG_SECONDS: Final = 1.0
RECENT_SECONDS: Final = 1.0  # how long a finish counts as recent
# A worker that owns this many tasks, and has finished none recently, treats even a single new task as a spike.
LONG_TASKS_MIN: Final = 4

_Arrival = tuple[str, int]  # A task and when it became available, so that a retry counts as new.

TICKS_PER_POLL_MAX: Final = 5

_CACHED_US: Final = US_PER_SECOND  # how long a namespace's list of workers is cached


class Spreading:
    """Times are in monotonic seconds."""

    def __init__(self, claimant: Claimant, peers: Peers, patience_seconds: float) -> None:
        self._claimant = claimant
        self._peers = peers
        self._patience_seconds = patience_seconds
        self._ended_at: deque[float] = deque()  # the times of the worker's recent finishes
        # When each *candidate* (a task that a claim could take) was first left to the others, by the claim's queues.
        self._left_at: dict[tuple[str, ...], dict[_Arrival, float]] = {}
        self._suspended_until = -inf  # Until then, claims leave nothing to the peers.

    def attempts_ended(self, count: int, now: float) -> None:
        self._ended_at.extend([now] * count)
        self._forget_old_ends(now)

    def for_claim(self, queue_ids: tuple[str, ...], own: Slots, now: float, *, prefetches: bool = False) -> Share:
        """Returns the function that limits one claim to this worker's share. It runs in the claim's thread.

        A claim that `prefetches` fills the worker's reserve, and leaves only tasks that would have to wait there.
        """
        self._forget_old_ends(now)
        ended = len(self._ended_at)

        def share(tx: Tx, candidates: Sequence[Candidate], unwritten: int) -> int:
            arrivals = [(candidate.task_id, candidate.available_at) for candidate in candidates]
            left_at = self._left_at.pop(queue_ids, {})
            waits_of_left_tasks = [now - left_at[arrival] for arrival in arrivals if arrival in left_at]
            if waits_of_left_tasks and max(waits_of_left_tasks) >= self._patience_seconds:
                self._suspended_until = now + SUSPENSION_SECONDS

            if prefetches:
                may_leave = len(candidates) > own.free
            else:
                may_leave = bool(waits_of_left_tasks) or _is_spike(candidates, own.owned, ended)
            if now < self._suspended_until or not may_leave:
                return len(candidates)

            count = len(candidates)
            demand = self._peers.demand(tx, self._claimant, {candidate.queue_id for candidate in candidates})
            if demand is not None:
                rule = prefetch_share if prefetches else even_share
                count = min(count, rule(own, demand._replace(waiting=demand.waiting + unwritten)))

            if count < len(candidates):
                self._left_at[queue_ids] = {arrival: left_at.get(arrival, now) for arrival in arrivals}
            elif prefetches:  # There are enough tasks for everybody, so the next claims need not count them.
                self._suspended_until = now + BACKLOG_SECONDS
            return count

        return share

    def _forget_old_ends(self, now: float) -> None:
        while self._ended_at and self._ended_at[0] <= now - RECENT_SECONDS:
            self._ended_at.popleft()


def _is_spike(candidates: Sequence[Candidate], owned: int, ended: int) -> bool:
    if len(candidates) <= ended:
        return False
    return len(candidates) > 1 or (owned >= LONG_TASKS_MIN and not candidates[0].is_urgent)


def even_share(own: Slots, demand: Demand) -> int:
    """Returns how many of the waiting tasks a worker gets, if each goes to a worker that owns the fewest.

    For example, this worker owns 1 task, its peer owns 5, and 6 are waiting. Both end up with 6, so this one gets 5.
    """

    def room_below(level: int) -> int:
        return sum(max(0, min(level, slots.total) - slots.owned) for slots in (own, *demand.peers))

    # Find the lowest number of tasks per worker at which all waiting tasks fit.
    level = bisect_left(range(own.total), demand.waiting, key=room_below)
    return max(0, level - own.owned)


def prefetch_share(own: Slots, demand: Demand) -> int:
    """Returns how many of the waiting tasks a worker gets, if every free slot is filled before its reserve."""
    free_elsewhere = sum(peer.free for peer in demand.peers)
    is_backlog = demand.waiting >= own.total + free_elsewhere
    if is_backlog:
        return CAPACITY_MAX  # no limit
    return max(own.free, demand.waiting - free_elsewhere)


class SilentWorkerFilter:
    def __init__(self, cycle_seconds: float) -> None:
        self._cycle_seconds = cycle_seconds
        self._first_seen: dict[tuple[str, ...], dict[str, float]] = {}  # by the claim's queues, then by task

    def restrict(self, allocate: Allocate, queue_ids: tuple[str, ...], now: float) -> Allocate:
        """Returns an allocation that takes nothing unless a candidate has waited for a cycle. It then chooses among
        all, so that priorities and fairness apply.
        """
        # A claim that takes tasks restarts the wait.
        earlier = self._first_seen.pop(queue_ids, {})

        def choose(
            candidates: Sequence[Candidate], limit: int, weights: Mapping[str, int], urgent_limit: int
        ) -> list[Candidate]:
            first_seen = {candidate.task_id: earlier.get(candidate.task_id, now) for candidate in candidates}
            if any(now - seen_at >= self._cycle_seconds for seen_at in first_seen.values()):
                return allocate(candidates, limit, weights, urgent_limit)
            self._first_seen[queue_ids] = first_seen
            return []

        return choose


class Races:
    """Keeps, for each connection, the number of ticks between two reads of the event tail.

    A lost race adds a tick. A successful claim resets the interval, so that the last winner also reads at each
    notification, and takes a stream's tasks until its slots are full. The server uses the shortest of these intervals,
    because that connection's queues may have no other server.
    """

    def __init__(self) -> None:
        self._ticks_per_poll: dict[str, int] = {}
        self._skipped_ticks = 0

    def register(self, connection_id: str) -> None:
        self._ticks_per_poll[connection_id] = 1

    def unregister(self, connection_id: str) -> None:
        del self._ticks_per_poll[connection_id]

    def note(self, connection_id: str, outcome: ClaimOutcome, *, expected_work: bool) -> None:
        ticks = self._ticks_per_poll.get(connection_id)
        if ticks is None:  # The connection has closed meanwhile.
            return
        if outcome.offers:
            self._ticks_per_poll[connection_id] = 1
        elif expected_work and outcome.reason is EmptyReason.NO_WORK:
            self._ticks_per_poll[connection_id] = min(TICKS_PER_POLL_MAX, ticks + 1)

    @property
    def is_winning(self) -> bool:
        """Whether some connection has the shortest possible interval, and so is not losing its races."""
        return 1 in self._ticks_per_poll.values()

    def take_poll(self) -> bool:
        """Counts a tick, and returns whether to read the event tail in it."""
        ticks_per_poll = min(self._ticks_per_poll.values(), default=1)
        is_due = self._skipped_ticks + 1 >= ticks_per_poll
        self._skipped_ticks = 0 if is_due else self._skipped_ticks + 1
        return is_due


class Slots(NamedTuple):
    owned: int
    total: int

    @property
    def free(self) -> int:
        return max(0, self.total - self.owned)


class Demand(NamedTuple):
    waiting: int  # ready tasks, counted up to the number that would fill every worker
    peers: Sequence[Slots]


class Peers:
    """Reads how busy a worker's peers are, on any server, so that its share can be computed.

    Any thread may call it. The cache has no lock, because a race only makes an entry a second out of date.
    """

    def __init__(self) -> None:
        self._workers: dict[str, tuple[int, list[Worker]]] = {}  # by namespace, with the time of the read

    def forget(self, namespace_id: str) -> None:
        self._workers.pop(namespace_id, None)

    def demand(self, tx: Tx, claimant: Claimant, queue_ids: Collection[str]) -> Demand | None:
        """Returns None if the worker has no peers or is draining."""
        workers = {worker.session_id: worker for worker in self._connected(tx, claimant.namespace_id)}
        own = workers.pop(claimant.session_id, None)
        if own is None:
            return None
        peers = [worker for worker in workers.values() if _can_replace(worker, own, queue_ids)]
        if not peers:
            return None
        queues_of_peers = {queue_id for peer in peers for queue_id in peer.queue_ids}
        total_capacity = own.capacity + sum(peer.capacity for peer in peers)
        counts = _count_tasks(tx, queues_of_peers, queue_ids, waiting_max=total_capacity)
        # Slots that are kept for normal priorities cannot take every task.
        slots = [Slots(counts[peer.session_id], peer.capacity - peer.normal_reserved_slots) for peer in peers]
        return Demand(counts[None], slots)

    def _connected(self, tx: Tx, namespace_id: str) -> list[Worker]:
        read_at, workers = self._workers.get(namespace_id, (0, []))
        if not 0 <= tx.now_us - read_at < _CACHED_US:
            workers = workers_at(tx.now_us, [namespace_id])
            self._workers[namespace_id] = tx.now_us, workers
        return workers


def _can_replace(other: Worker, own: Worker, queue_ids: Collection[str]) -> bool:
    """Whether `other` can run every task of these queues that `own` can."""
    has_features = other.resource_keys >= own.resource_keys and other.steps >= own.steps
    return has_features and other.queue_ids.issuperset(queue_ids) and other.handlers >= own.handlers


def _count_tasks(
    tx: Tx, owned_in: Collection[str], waiting_in: Collection[str], *, waiting_max: int
) -> Counter[str | None]:
    """Counts owned tasks by session, and waiting ones under None. It takes one statement, so a task that another server
    claims meanwhile is counted exactly once.
    """
    tasks = f"FROM orbit_task{tx.dialect.force_index('task_to_claim')} WHERE queue_id IN"
    owned = f"SELECT session_id, COUNT(*) {tasks} ({placeholders(owned_in)}) AND state = %s GROUP BY session_id"
    claimable = f"state = 'READY' AND lane IN ({Lane.OPEN.value}, {Lane.KEYED.value})"
    waiting = f"SELECT 1 AS one {tasks} ({placeholders(waiting_in)}) AND {claimable} LIMIT %s"
    rows = tx.rows(
        f"{owned} UNION ALL {owned} UNION ALL SELECT NULL, COUNT(*) FROM ({waiting}) w",  # noqa: S608
        [*owned_in, "RESERVED", *owned_in, "RUNNING", *waiting_in, waiting_max],
    )
    counts: Counter[str | None] = Counter()
    for session_id, count in rows:
        counts[session_id] += count
    return counts
