"""Group commit: requests that arrive while a transaction is under way share the next one.

No delay is added: an idle lane serves a request at once, a busy one serves together whatever queued meanwhile. If a
unit takes longer than `patience_seconds` (a row lock, a slow disk), the next one starts beside it. A unit that fails is
split, so that one bad request cannot fail the others.

Only requests with the same key (their application) share a unit, so one application's lock waits hold up no other. The
state belongs to one event loop; the units run in pools.
"""

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Sequence
from dataclasses import dataclass, field
from typing import Generic, TypeVar

from tasks_app.runtime import overload
from tasks_app.runtime.shares import may_take
from tasks_app.runtime.threads import BoundedPool, PoolSaturated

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


@dataclass(slots=True)
class _Request(Generic[Item, Answer]):
    items: Sequence[Item]
    answers: asyncio.Future[Sequence[Answer]]


@dataclass(slots=True)
class _Line(Generic[Item, Answer]):
    """The waiting requests of one key, and how many of its units are under way."""

    key: Hashable
    waiting: deque[_Request[Item, Answer]] = field(default_factory=deque)
    active: int = 0
    last_unit_at: float = 0.0
    timer: asyncio.TimerHandle | None = None


class Gatherer(Generic[Item, Answer]):
    """One lane of requests. `unit(items, pool, key)` commits them in a thread and returns an answer for each.

    A unit takes the first of `pools` with an idle thread for its key, so a lane can own one thread and borrow more. At
    most `requests_max` requests wait, of each key no more than its share. `splits(error)` says whether a unit that
    failed with `error` may be retried in smaller parts.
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
        """The oldest requests whose items fit into one unit, without those that were canceled."""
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
            task.result()  # raises a bug in this module, so that it is logged
        self._pump(line)

    async def _perform(self, batch: list[_Request[Item, Answer]], pool: BoundedPool, key: Hashable) -> None:
        items = [item for request in batch for item in request.items]
        try:
            answers = await self._unit(items, pool, key)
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
