"""Group commit: requests that arrive during a transaction share the next one.

Batching adds no delay. An idle batcher commits a request immediately, and a busy one commits all queued requests
together. If a transaction takes longer than `patience_seconds` (a row lock, a slow disk), the next one starts
concurrently. A failed batch is split and retried, so that one bad request cannot fail the others.

Only requests with the same key (their application) share a transaction, so one application's lock waits do not delay
another. The state belongs to one event loop; the transactions run in thread pools.
"""

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Sequence
from dataclasses import dataclass, field
from typing import Generic, TypeVar

from tasks_app.runtime.overload import UNLOADED, Load
from tasks_app.runtime.shares import may_take
from tasks_app.runtime.threads import BoundedPool, PoolSaturated

Item = TypeVar("Item")
Answer = TypeVar("Answer")

PATIENCE_SECONDS = 0.025
# On an overloaded node every transaction is slow. Running more at once would take threads from other applications.
OVERLOAD_PATIENCE_RATIO = 20

Transaction = Callable[[Sequence[Item], BoundedPool, Hashable], Awaitable[Sequence[Answer]]]


def in_thread(work: Callable[[Sequence[Item]], Sequence[Answer]]) -> Transaction[Item, Answer]:
    """Returns a transaction that calls `work(items)` in a thread of the pool."""

    async def transaction(items: Sequence[Item], pool: BoundedPool, key: Hashable) -> Sequence[Answer]:
        return await pool.run(lambda: work(items), key=key)

    return transaction


@dataclass(slots=True)
class _Request(Generic[Item, Answer]):
    items: Sequence[Item]
    answers: asyncio.Future[Sequence[Answer]]


@dataclass(slots=True)
class _Queue(Generic[Item, Answer]):
    """The waiting requests of one key, and the number of its running transactions."""

    key: Hashable
    waiting: deque[_Request[Item, Answer]] = field(default_factory=deque)
    active: int = 0
    last_started_at: float = 0.0
    timer: asyncio.TimerHandle | None = None


class Batcher(Generic[Item, Answer]):
    """Batches requests. `transaction(items, pool, key)` commits a batch and returns an answer for each item.

    A transaction uses the first of `pools` that has an idle thread for its key, so a batcher can own one thread and
    borrow more. At most `requests_max` requests wait, and each key is limited to its share of them. `splits(error)`
    says whether a batch that failed with `error` may be retried in smaller parts.
    """

    def __init__(
        self,
        transaction: Transaction[Item, Answer],
        *,
        pools: Sequence[BoundedPool],
        items_max: int,
        requests_max: int,
        splits: Callable[[BaseException], bool] = lambda error: False,
        patience_seconds: float = PATIENCE_SECONDS,
        load: Load = UNLOADED,
    ) -> None:
        self._transaction = transaction
        self._pools = tuple(pools)
        self._items_max = items_max
        self._requests_max = requests_max
        self._splits = splits
        self._load = load
        self._patience_seconds = patience_seconds
        self._queues: dict[Hashable, _Queue[Item, Answer]] = {}
        self._waiting = 0
        self._tasks: set[asyncio.Task[None]] = set()

    async def run(self, items: Sequence[Item], *, key: Hashable) -> Sequence[Answer]:
        """Returns the answers to `items` after the commit. Raises PoolSaturated or the transaction's error."""
        queue = self._queues.get(key) or _Queue(key)
        if not may_take(len(queue.waiting), self._requests_max - self._waiting):
            raise PoolSaturated("too many requests wait")
        self._queues[key] = queue
        request: _Request[Item, Answer] = _Request(items, asyncio.get_running_loop().create_future())
        queue.waiting.append(request)
        self._waiting += 1
        self._flush(queue)
        return await request.answers

    def _flush(self, queue: _Queue[Item, Answer]) -> None:
        while queue.waiting:
            if queue.active:
                patience = self._patience_seconds * (OVERLOAD_PATIENCE_RATIO if self._load.is_heavy else 1)
                remaining = patience - (time.monotonic() - queue.last_started_at)
                if remaining > 0:
                    self._flush_after(queue, remaining)
                    return
            pool = next((pool for pool in self._pools if pool.is_idle_for(queue.key)), None)
            if pool is None:
                if queue.active:
                    self._flush_after(queue, self._patience_seconds)
                    return
                pool = self._pools[0]  # Other keys are using all threads, so wait in the first pool.
            batch = self._take(queue)
            if batch:
                self._start(queue, batch, pool)
        if not queue.active and queue.timer is None:
            self._queues.pop(queue.key, None)

    def _flush_after(self, queue: _Queue[Item, Answer], seconds: float) -> None:
        if queue.timer is None:
            queue.timer = asyncio.get_running_loop().call_later(seconds, self._on_timer, queue)

    def _on_timer(self, queue: _Queue[Item, Answer]) -> None:
        queue.timer = None
        self._flush(queue)

    def _take(self, queue: _Queue[Item, Answer]) -> list[_Request[Item, Answer]]:
        """Removes and returns the oldest requests that fit into one batch, skipping canceled requests."""
        batch: list[_Request[Item, Answer]] = []
        count = 0
        while queue.waiting:
            request = queue.waiting[0]
            if batch and not request.answers.done() and count + len(request.items) > self._items_max:
                break
            queue.waiting.popleft()
            self._waiting -= 1
            if not request.answers.done():
                batch.append(request)
                count += len(request.items)
        return batch

    def _start(self, queue: _Queue[Item, Answer], batch: list[_Request[Item, Answer]], pool: BoundedPool) -> None:
        queue.active += 1
        queue.last_started_at = time.monotonic()
        task = asyncio.get_running_loop().create_task(self._perform(batch, pool, queue.key))
        self._tasks.add(task)
        task.add_done_callback(lambda task: self._ended(queue, task))

    def _ended(self, queue: _Queue[Item, Answer], task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        queue.active -= 1
        if not task.cancelled():
            task.result()  # raises a bug in this module, so that it is logged
        self._flush(queue)

    async def _perform(self, batch: list[_Request[Item, Answer]], pool: BoundedPool, key: Hashable) -> None:
        items = [item for request in batch for item in request.items]
        try:
            answers = await self._transaction(items, pool, key)
        except Exception as error:
            if len(batch) > 1 and self._splits(error):
                middle = len(batch) // 2
                await self._perform(batch[:middle], pool, key)
                await self._perform(batch[middle:], pool, key)
                return
            for request in batch:
                if not request.answers.done():
                    request.answers.set_exception(error)
            return
        position = 0
        for request in batch:
            part = answers[position : position + len(request.items)]
            position += len(request.items)
            if not request.answers.done():
                request.answers.set_result(part)
