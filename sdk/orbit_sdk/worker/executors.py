"""Runs handlers outside the connection's event loop: plain functions in a thread pool, coroutines in a second loop."""

import asyncio
import queue
import threading
import time
from collections.abc import Callable, Coroutine
from typing import Any


class ThreadPool:
    """At most `size` daemon threads, started on demand. Jobs must not raise.

    Not a ThreadPoolExecutor: for tasks of microseconds, a future per attempt costs more than the task.
    """

    def __init__(self, size: int, *, name: str) -> None:
        self._size = size
        self._name = name
        self._jobs: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._threads: list[threading.Thread] = []

    def submit(self, job: Callable[[], None], *, busy: int) -> None:
        """Run `job` in a thread; `busy` jobs, this one included, are not done yet. Called by one thread only."""
        if busy > len(self._threads) and len(self._threads) < self._size:
            thread = threading.Thread(target=self._work, name=f"{self._name}-{len(self._threads) + 1}", daemon=True)
            self._threads.append(thread)
            thread.start()
        self._jobs.put(job)

    def _work(self) -> None:
        while (job := self._jobs.get()) is not None:
            job()

    def stop(self, *, timeout: float) -> None:
        """End idle threads. Busy ones are waited for at most `timeout` seconds and then abandoned."""
        for _ in self._threads:
            self._jobs.put(None)
        deadline = time.monotonic() + timeout
        for thread in self._threads:
            thread.join(max(0.0, deadline - time.monotonic()))


class CoroutineLoop:
    """An event loop in a daemon thread, started on demand. A coroutine that blocks it delays no lease renewal."""

    def __init__(self, *, name: str) -> None:
        self._name = name
        self._loop: asyncio.AbstractEventLoop | None = None
        self._tasks: dict[str, asyncio.Task[None]] = {}

    def submit(self, key: str, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run `coroutine`, which must not raise, under `key`."""
        if self._loop is None:
            self._loop = asyncio.new_event_loop()
            threading.Thread(target=self._loop.run_forever, name=self._name, daemon=True).start()
        self._loop.call_soon_threadsafe(self._start, key, coroutine)

    def cancel(self, key: str) -> None:
        """Raise CancelledError in the coroutine, if it still runs."""
        if self._loop is not None:
            self._loop.call_soon_threadsafe(self._cancel, key)

    def stop(self) -> None:
        """End the loop; coroutines that still run are abandoned."""
        if self._loop is not None:
            self._loop.call_soon_threadsafe(self._loop.stop)

    def _start(self, key: str, coroutine: Coroutine[Any, Any, None]) -> None:
        task = self._tasks[key] = asyncio.create_task(coroutine)
        task.add_done_callback(lambda _: self._tasks.pop(key, None))

    def _cancel(self, key: str) -> None:
        if (task := self._tasks.get(key)) is not None:
            # Queued behind the task's first step: a task that is cancelled before it never runs, and never reports.
            task.get_loop().call_soon(task.cancel)
