"""Thread pools for database work, with a bounded queue and a fair share for each caller.

Channels runs the database work of all sockets in one thread, so one stuck query would stop all lease renewals. The
standard executor has an unbounded queue and is joined at exit, so one stuck query would keep the process alive. These
threads are daemons: at exit the database sees a broken connection and rolls back, exactly as in a crash.
"""

import asyncio
import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Hashable
from concurrent.futures import Future
from dataclasses import dataclass, field
from queue import SimpleQueue
from typing import Any, TypeVar

from django.db import Error as DatabaseError
from django.db import close_old_connections, connections

from tasks_app.databases.pool import borrow_for
from tasks_app.runtime.overload import UNLOADED, Load, Use
from tasks_app.shares import may_take

logger = logging.getLogger(__name__)
T = TypeVar("T")

THROTTLED_THREADS = 2  # the most that a throttled caller may occupy


class PoolSaturated(Exception):
    """The job did not run, and can be retried later."""


@dataclass(frozen=True, slots=True)
class PoolStats:
    """`saturation` is 0 when idle, 1 when every thread is busy, and 2 when the queue is full too."""

    name: str
    threads: int
    running: int
    waiting: int
    waiting_max: int

    @property
    def saturation(self) -> float:
        queued = self.waiting / self.waiting_max if self.waiting_max else 0.0
        return self.running / self.threads + min(queued, 1.0)


@dataclass(slots=True, eq=False)
class _Job:
    work: Callable[[], Any]
    future: Future[Any]


@dataclass(slots=True)
class _KeyQueue:
    key: Hashable
    waiting: deque[_Job] = field(default_factory=deque)
    running: int = 0

    def may_take_one(self, held: int, free: int) -> bool:
        """Whether the key may have another thread or place, if it has `held` of them and `free` are left."""
        if self.key is None:  # The server's own work has no limit.
            return free > 0
        return may_take(held, free)


# A thread's next job; None tells it to exit.
type _Inbox = SimpleQueue[tuple[_Job, _KeyQueue] | None]


class BoundedPool:
    """A job's key is its caller. A job without one is the server's own work.

    A key that already holds a thread or a place in the queue must leave some free for others (`may_take`). With
    `billed_as`, each job's processor time is recorded in `load`, for the throttle.
    """

    def __init__(
        self, name: str, *, threads: int, waiting_max: int, billed_as: Use | None = None, load: Load = UNLOADED
    ) -> None:
        if threads < 1 or waiting_max < 0:
            raise ValueError("a pool needs at least one thread and a queue size of 0 or more")
        self.name = name
        self.threads = threads
        self.waiting_max = waiting_max
        self._billed_as = billed_as
        self._load = load
        self._lock = threading.Lock()
        self._queues: dict[Hashable, _KeyQueue] = {}  # The keys that have jobs. The least recently served comes first.
        self._workers: list[threading.Thread] = []
        self._free: list[_Inbox] = []  # of idle threads, the most recently used last
        self._running = 0
        self._waiting = 0
        self._closed = False

    def submit(self, work: Callable[[], T], *, key: Hashable = None) -> Future[T]:
        job = _Job(work, Future())
        with self._lock:
            queue = self._queues.get(key) or _KeyQueue(key)
            free = self.threads + self.waiting_max - self._running - self._waiting
            if self._closed or not queue.may_take_one(queue.running + len(queue.waiting), free):
                raise PoolSaturated(self.name)
            if not self._workers and not self._add_thread():  # Without any thread, the job would never run.
                raise PoolSaturated(self.name)
            self._queues[key] = queue
            queue.waiting.append(job)
            self._waiting += 1
            self._fill_threads()
        job.future.add_done_callback(lambda future: self._withdraw(job, queue) if future.cancelled() else None)
        return job.future

    async def run(self, work: Callable[[], T], *, key: Hashable = None) -> T:
        """Cancelling does not interrupt a running job, but drops its result."""
        return await asyncio.wrap_future(self.submit(work, key=key))

    def is_idle_for(self, key: Hashable = None) -> bool:
        """Whether a thread is free that a job with this key may use."""
        with self._lock:
            queue = self._queues.get(key) or _KeyQueue(key)
            return queue.may_take_one(queue.running, self.threads - self._running)

    def stats(self) -> PoolStats:
        with self._lock:
            return PoolStats(self.name, self.threads, self._running, self._waiting, self.waiting_max)

    def close(self, *, wait_seconds: float) -> bool:
        """Queued work is still done. Returns whether all threads ended in time."""
        with self._lock:
            self._closed = True
            workers = list(self._workers)
            self._stop_idle_threads()
        end = time.monotonic() + wait_seconds
        for worker in workers:
            worker.join(max(0.0, end - time.monotonic()))
        return not any(worker.is_alive() for worker in workers)

    def _withdraw(self, job: _Job, queue: _KeyQueue) -> None:
        with self._lock:
            if job in queue.waiting:
                queue.waiting.remove(job)
                self._waiting -= 1
                self._remove_if_empty(queue)

    def _serve(self, inbox: _Inbox) -> None:
        while (assignment := inbox.get()) is not None:
            job, queue = assignment
            began = time.thread_time()
            if job.future.set_running_or_notify_cancel():
                # The job's database connections count against its caller's share of the connection pool.
                borrow_for(self.name if queue.key is None else queue.key)
                _perform(job)
            del assignment, job  # a thread that waits must not keep the last result alive
            if self._billed_as is not None:
                self._load.processor_times.append((queue.key, self._billed_as, time.thread_time() - began))
            with self._lock:
                self._running -= 1
                queue.running -= 1
                self._remove_if_empty(queue)
                self._free.append(inbox)
                self._fill_threads()
                if self._closed:
                    self._stop_idle_threads()
        connections.close_all()

    def _stop_idle_threads(self) -> None:
        while self._free:
            self._free.pop().put(None)

    def _fill_threads(self) -> None:
        while (queue := self._next_queue()) is not None:
            if not self._free and not self._add_thread():
                return
            self._queues[queue.key] = self._queues.pop(queue.key)  # moves the key to the end
            job = queue.waiting.popleft()
            self._waiting -= 1
            self._running += 1
            queue.running += 1
            # Use the thread that worked last, because its database connection is the most likely to be open still.
            self._free.pop().put((job, queue))

    def _add_thread(self) -> bool:
        inbox: _Inbox = SimpleQueue()
        name = f"{self.name}-{len(self._workers)}"
        worker = threading.Thread(target=self._serve, args=[inbox], name=name, daemon=True)
        try:
            worker.start()
        except RuntimeError as error:
            logger.warning("a thread could not be started", extra={"pool": self.name, "detail": str(error)})
            return False
        self._workers.append(worker)
        self._free.append(inbox)
        return True

    def _next_queue(self) -> _KeyQueue | None:
        """Returns the queue for the next free thread: of those that may have one, the one that runs the fewest jobs."""
        free = self.threads - self._running
        best: _KeyQueue | None = None
        if not free:
            return None
        for queue in self._queues.values():
            if queue.running >= THROTTLED_THREADS and self._is_throttled(queue.key):
                # The throttle delays only new requests, and this key may have queued hundreds before it began.
                continue
            runs_fewest = best is None or queue.running < best.running
            if queue.waiting and runs_fewest and queue.may_take_one(queue.running, free):
                best = queue
                if not queue.running:  # No later queue can run fewer.
                    break
        return best

    def _is_throttled(self, key: Hashable) -> bool:
        return self._billed_as is Use.REQUESTS and key in self._load.throttled

    def _remove_if_empty(self, queue: _KeyQueue) -> None:
        if not queue.running and not queue.waiting and self._queues.get(queue.key) is queue:
            del self._queues[queue.key]


def _perform(job: _Job) -> None:
    try:
        close_old_connections()  # The database may have dropped the connection while the thread was idle.
        result = job.work()
    except BaseException as error:
        job.future.set_exception(error)
        try:
            close_old_connections()
        except DatabaseError:  # It would end the thread, and the pool would never get its place back.
            logger.exception("a connection could not be closed")
    else:
        job.future.set_result(result)
