"""Group commit: requests that arrive while a transaction is under way share the next one.

Ten connections that start one task each cost ten commits when served one by one and one or two when gathered, without
any artificial delay: an idle lane serves a request at once, a busy lane serves together whatever queued meanwhile.
A unit that takes longer than `patience_seconds` (a row lock, a slow disk) no longer holds the others back: the next one
starts beside it. A unit that fails is taken apart, so that one poisoned request cannot fail its neighbours.

Only requests of one key (the application on whose behalf they are) share a unit: what one application's units wait for,
a row lock say, can hold up nobody else's, and the pools give each application its fair share of their threads.

The state belongs to one event loop; the units run in pools.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Sequence
from typing import Generic, TypeVar

from tasks_app import overload
from tasks_app.shares import may_take
from tasks_app.threads import BoundedPool, PoolSaturated

Item = TypeVar("Item")
Answer = TypeVar("Answer")

PATIENCE_SECONDS = 0.025
# On an overloaded node every unit is slow. More of them at once would only take the threads from other applications.
OVERLOAD_PATIENCE_RATIO = 20

Unit = Callable[[Sequence[Item], BoundedPool, Hashable], Awaitable[Sequence[Answer]]]


def in_thread(work: Callable[[Sequence[Item]], Sequence[Answer]]) -> Unit[Item, Answer]:
    """A unit that is nothing but `work(items)` in a thread of the pool."""

    async def unit(items: Sequence[Item], pool: BoundedPool, key: Hashable) -> Sequence[Answer]:
        return await pool.run(lambda: work(items), key=key)

    return unit


class _Request(Generic[Item, Answer]):
    __slots__ = ("answers", "items")

    def __init__(self, items: Sequence[Item], answers: asyncio.Future[Sequence[Answer]]) -> None:
        self.items = items
        self.answers = answers


class _Line(Generic[Item, Answer]):
    """The requests of one key: those that wait, and how many units are under way."""

    __slots__ = ("active", "key", "last_unit_at", "timer", "waiting")

    def __init__(self, key: Hashable) -> None:
        self.key = key
        self.waiting: deque[_Request[Item, Answer]] = deque()
        self.active = 0
        self.last_unit_at = 0.0
        self.timer: asyncio.TimerHandle | None = None


class Gatherer(Generic[Item, Answer]):
    """One lane of requests. `unit(items, pool, key)` commits them in a thread of the pool and gives one
    answer per item, in order.

    `pools` are tried in order: a unit takes the first that has an idle thread for its key, so a lane can own one thread
    and borrow more. At most `requests_max` requests wait, of each key no more than its share. `splits(error)` says
    whether a unit that failed with `error` may be tried again in smaller parts; by default it never is.
    """

    def __init__(
        self,
        unit: Unit[Item, Answer],
        *,
        pools: Sequence[BoundedPool],
        items_max: int,
        requests_max: int,
        splits: Callable[[BaseException], bool] = lambda error: False,
        patience_seconds: float = PATIENCE_SECONDS,
    ) -> None:
        self._unit = unit
        self._pools = tuple(pools)
        self._items_max = items_max
        self._requests_max = requests_max
        self._splits = splits
        self._patience_seconds = patience_seconds
        self._lines: dict[Hashable, _Line[Item, Answer]] = {}
        self._waiting = 0
        self._tasks: set[asyncio.Task[None]] = set()

    async def run(self, items: Sequence[Item], *, key: Hashable) -> Sequence[Answer]:
        """The answers to `items`, after the commit. Raises PoolSaturated, or what the unit raised."""
        line = self._lines.get(key) or _Line(key)
        if not may_take(len(line.waiting), self._requests_max - self._waiting):
            raise PoolSaturated("too many requests wait")
        self._lines[key] = line
        request: _Request[Item, Answer] = _Request(items, asyncio.get_running_loop().create_future())
        line.waiting.append(request)
        self._waiting += 1
        self._pump(line)
        return await request.answers

    def _pump(self, line: _Line[Item, Answer]) -> None:
        while line.waiting:
            if line.active:
                patience = self._patience_seconds * (OVERLOAD_PATIENCE_RATIO if overload.is_heavy else 1)
                remaining = patience - (time.monotonic() - line.last_unit_at)
                if remaining > 0:
                    self._pump_after(line, remaining)
                    return
            pool = next((pool for pool in self._pools if pool.is_idle_for(line.key)), None)
            if pool is None:
                if line.active:
                    self._pump_after(line, self._patience_seconds)
                    return
                pool = self._pools[0]  # others hold the threads: wait in the queue of its own
            batch = self._take(line)
            if batch:
                self._start(line, batch, pool)
        if not line.active and line.timer is None:
            self._lines.pop(line.key, None)

    def _pump_after(self, line: _Line[Item, Answer], seconds: float) -> None:
        if line.timer is None:
            line.timer = asyncio.get_running_loop().call_later(seconds, self._on_timer, line)

    def _on_timer(self, line: _Line[Item, Answer]) -> None:
        line.timer = None
        self._pump(line)

    def _take(self, line: _Line[Item, Answer]) -> list[_Request[Item, Answer]]:
        """The oldest requests whose items fit one unit; whoever stopped waiting is left out."""
        batch: list[_Request[Item, Answer]] = []
        count = 0
        while line.waiting:
            request = line.waiting[0]
            if batch and not request.answers.done() and count + len(request.items) > self._items_max:
                break
            line.waiting.popleft()
            self._waiting -= 1
            if not request.answers.done():
                batch.append(request)
                count += len(request.items)
        return batch

    def _start(self, line: _Line[Item, Answer], batch: list[_Request[Item, Answer]], pool: BoundedPool) -> None:
        line.active += 1
        line.last_unit_at = time.monotonic()
        task = asyncio.get_running_loop().create_task(self._perform(batch, pool, line.key))
        self._tasks.add(task)
        task.add_done_callback(lambda task: self._ended(line, task))

    def _ended(self, line: _Line[Item, Answer], task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        line.active -= 1
        if not task.cancelled():
            task.result()  # a fault of this module must be heard, not dropped
        self._pump(line)

    async def _perform(self, batch: list[_Request[Item, Answer]], pool: BoundedPool, key: Hashable) -> None:
        items = [item for request in batch for item in request.items]
        try:
            answers = await self._unit(items, pool, key)
        except Exception as error:
            # Delivered to everyone who waits for it, which is where it is judged.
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
