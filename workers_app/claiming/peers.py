"""Reads how busy a worker's peers are, on any server, so that its share can be computed."""

from collections import Counter
from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from tasks_app.databases.dialect import placeholders
from tasks_app.databases.transactions import Tx
from tasks_app.domain.queries.wait_reasons import Worker
from tasks_app.instants import US_PER_SECOND
from tasks_app.rules.attempt_items import Claimant
from tasks_app.states import Lane
from workers_app.connected_workers import workers_at

_CACHED_US: Final = US_PER_SECOND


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
    """Any thread may call it. The cache has no lock, because a race only makes an entry a second out of date."""

    def __init__(self) -> None:
        self._workers: dict[str, tuple[int, list[Worker]]] = {}  # by namespace, with the time of the read

    def forget(self, namespace_id: str) -> None:
        self._workers.pop(namespace_id, None)

    def demand(self, tx: Tx, claimant: Claimant, queue_ids: Collection[str]) -> Demand | None:
        workers = {worker.session_id: worker for worker in self._connected(tx, claimant.namespace_id)}
        own = workers.pop(claimant.session_id, None)  # A draining worker is not listed.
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
