"""Group commit: requests that arrive during a transaction share the next one.

An idle batcher commits at once, unless all its requests say that they may wait. A second transaction starts
concurrently only if the first takes much longer than recent ones. A failed batch is split and retried, so that one bad
request cannot fail the others. Only requests with the same key (their application) share a transaction, so
one application's lock waits do not delay another.
"""

import asyncio
import time
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Hashable, Sequence
from dataclasses import dataclass, field

from tasks_app.databases.transactions import BATCH_WAIT_SECONDS
from tasks_app.domain.core.attempts.fallbacks import log_fallback
from tasks_app.runtime import patience
from tasks_app.runtime.overload import UNLOADED, Load
from tasks_app.runtime.threads import BoundedPool, PoolSaturated
from tasks_app.shares import may_take

DELAY_SECONDS_MAX = 0.02  # for a request that may wait

type MayWait = Callable[[], bool]
type Transaction[Item, Result] = Callable[[Sequence[Item], BoundedPool, Hashable], Awaitable[Sequence[Result]]]


def in_thread[Item, Result](work: Callable[[Sequence[Item]], Sequence[Result]]) -> Transaction[Item, Result]:

    async def transaction(items: Sequence[Item], pool: BoundedPool, key: Hashable) -> Sequence[Result]:
        return await pool.run(lambda: work(items), key=key)

    return transaction


@dataclass(slots=True)
class _Request[Item, Result]:
    items: Sequence[Item]
    results: asyncio.Future[Sequence[Result]]
    may_wait: MayWait | None
    arrived_at: float = field(default_factory=time.monotonic)


@dataclass(slots=True)
class _Queue[Item, Result]:
    key: Hashable
    waiting: deque[_Request[Item, Result]] = field(default_factory=deque)
    active: dict[asyncio.Task[None], float] = field(default_factory=dict)  # each with its start time
    timer: asyncio.TimerHandle | None = None
    is_flush_due: bool = False


class Batcher[Item, Result]:
    """`transaction` returns a result for each item, and `splits` says whether a failed batch may be retried in parts.

    A transaction uses the first of `pools` that has an idle thread, so a batcher can own one thread and borrow more.
    """

    def __init__(
        self,
        transaction: Transaction[Item, Result],
        *,
        pools: Sequence[BoundedPool],
        items_max: int,
        requests_max: int,
        splits: Callable[[BaseException], bool] = lambda error: False,
        wait_seconds: float = BATCH_WAIT_SECONDS,
        load: Load = UNLOADED,
    ) -> None:
        self._transaction = transaction
        self._pools = tuple(pools)
        self._items_max = items_max
        self._requests_max = requests_max
        self._splits = splits
        self._load = load
        self._patience = patience.Patience(wait_seconds)  # how long to wait for a running transaction
        self._queues: dict[Hashable, _Queue[Item, Result]] = {}
        self._waiting = 0

    async def run(self, items: Sequence[Item], *, key: Hashable, may_wait: MayWait | None = None) -> Sequence[Result]:
        """Returns the results after the commit. Raises PoolSaturated or the transaction's error."""
        queue = self._queues.get(key) or _Queue(key)
        # The more requests one key has waiting, the more places it must leave free for other keys.
        if not may_take(len(queue.waiting), self._requests_max - self._waiting):
            raise PoolSaturated("too many requests are waiting")
        self._queues[key] = queue
        request: _Request[Item, Result] = _Request(items, asyncio.get_running_loop().create_future(), may_wait)
        queue.waiting.append(request)
        self._waiting += 1
        self._flush_soon(queue)
        return await request.results

    def _flush_soon(self, queue: _Queue[Item, Result]) -> None:
        """The flush is deferred, so that the other requests of this event loop iteration can join."""
        if not queue.is_flush_due:
            queue.is_flush_due = True
            asyncio.get_running_loop().call_soon(self._flush, queue)

    def _flush(self, queue: _Queue[Item, Result]) -> None:
        """Starts transactions for the waiting requests, or sets a timer if they should wait for a running one."""
        queue.is_flush_due = False
        while queue.waiting:
            remaining = self._seconds_until_concurrent(queue) if queue.active else _seconds_to_gather(queue)
            if remaining > 0:
                self._flush_after(queue, remaining)
                return
            pool = next((pool for pool in self._pools if pool.is_idle_for(queue.key)), None)
            if pool is None:
                if queue.active:  # Try again later, with a larger batch.
                    self._flush_after(queue, self._patience.seconds)
                    return
                pool = self._pools[0]  # Other keys are using all threads.
            batch = self._take(queue)
            if batch:
                self._start(queue, batch, pool)
        if queue.timer is not None:
            queue.timer.cancel()
            queue.timer = None
        if not queue.active and self._queues.get(queue.key) is queue:  # A newer queue may have replaced this one.
            del self._queues[queue.key]

    def _seconds_until_concurrent(self, queue: _Queue[Item, Result]) -> float:
        wait_seconds = self._patience.seconds
        if self._load.is_heavy:  # In an overload, wait longer: a second one would take another tenant's thread.
            wait_seconds += patience.SECONDS_MAX
        return max(queue.active.values()) + wait_seconds - time.monotonic()

    def _flush_after(self, queue: _Queue[Item, Result], seconds: float) -> None:
        loop = asyncio.get_running_loop()
        if queue.timer is not None:
            if queue.timer.when() <= loop.time() + seconds:
                return
            queue.timer.cancel()
        queue.timer = loop.call_later(seconds, self._on_timer, queue)

    def _on_timer(self, queue: _Queue[Item, Result]) -> None:
        queue.timer = None
        self._flush(queue)

    def _take(self, queue: _Queue[Item, Result]) -> list[_Request[Item, Result]]:
        """Takes a batch, and drops canceled requests, whose futures are already done.

        A request is never split, so the first one may exceed `items_max`.
        """
        batch: list[_Request[Item, Result]] = []
        count = 0
        while queue.waiting:
            request = queue.waiting[0]
            if batch and not request.results.done() and count + len(request.items) > self._items_max:
                break
            queue.waiting.popleft()
            self._waiting -= 1
            if not request.results.done():
                batch.append(request)
                count += len(request.items)
        return batch

    def _start(self, queue: _Queue[Item, Result], batch: list[_Request[Item, Result]], pool: BoundedPool) -> None:
        task = asyncio.get_running_loop().create_task(self._commit(batch, pool, queue.key))
        queue.active[task] = time.monotonic()
        task.add_done_callback(lambda task: self._on_done(queue, task))

    def _on_done(self, queue: _Queue[Item, Result], task: asyncio.Task[None]) -> None:
        self._patience.record(time.monotonic() - queue.active.pop(task))
        if not task.cancelled():
            task.result()  # `_commit` handles database errors, so this raises only a bug, which the loop then logs.
        self._flush_soon(queue)  # Its results take effect first, because they decide whether the next may wait.

    async def _commit(self, batch: list[_Request[Item, Result]], pool: BoundedPool, key: Hashable) -> None:
        items = [item for request in batch for item in request.items]
        try:
            results = await self._transaction(items, pool, key)
        except Exception as error:
            if len(batch) > 1 and self._splits(error):
                log_fallback("group commit", error)
                await self._commit_in_parts(batch, pool, key)
                return
            for request in batch:
                if not request.results.done():
                    request.results.set_exception(error)
            return
        position = 0
        for request in batch:
            part = results[position : position + len(request.items)]
            position += len(request.items)
            if not request.results.done():
                request.results.set_result(part)

    async def _commit_in_parts(self, batch: list[_Request[Item, Result]], pool: BoundedPool, key: Hashable) -> None:
        """Retries a failed batch. Different types of items go concurrently, so that none waits for another's lock."""
        by_kind: dict[frozenset[type], list[_Request[Item, Result]]] = defaultdict(list)
        for request in batch:
            by_kind[frozenset(map(type, request.items))].append(request)
        if len(by_kind) > 1:
            await asyncio.gather(*(self._commit(part, pool, key) for part in by_kind.values()))
        else:
            middle = len(batch) // 2
            await self._commit(batch[:middle], pool, key)
            await self._commit(batch[middle:], pool, key)


def _seconds_to_gather[Item, Result](queue: _Queue[Item, Result]) -> float:
    conditions = {request.may_wait for request in queue.waiting}
    if not all(may_wait is not None and may_wait() for may_wait in conditions):
        return 0.0
    return queue.waiting[0].arrived_at + DELAY_SECONDS_MAX - time.monotonic()
