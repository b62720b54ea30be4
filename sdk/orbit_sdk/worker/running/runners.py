"""Runs each handler where it asks to be run: in a thread, as a coroutine or in a child process."""

import asyncio
import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine, Iterator, Mapping
from concurrent.futures import Future
from functools import partial
from typing import Any

from orbit_sdk.credentials import Credentials
from orbit_sdk.encoding.jsoncodec import encode_text
from orbit_sdk.encoding.text_forms import format_instant
from orbit_sdk.worker.databases import persistent
from orbit_sdk.worker.databases.django_connections import DatabaseThreads, TaskResets
from orbit_sdk.worker.handling.context import Context, OfferedTask
from orbit_sdk.worker.handling.handlers import Handler, Handlers, RunIn
from orbit_sdk.worker.outcomes import Report
from orbit_sdk.worker.reporting.observers import errors_printed
from orbit_sdk.worker.running.execution import KnownOutcome, execute, execute_coroutine
from orbit_sdk.worker.running.pool import Pool, PoolOptions
from orbit_sdk.worker.running.spawned_template import SpawnedTemplate
from orbit_sdk.worker.running.thread_calls import TrackingExecutor
from orbit_sdk.worker.session.attempts import Attempt
from orbit_sdk.worker.session.messages import Profile

JOIN_SECONDS = 0.5

_Job = Callable[[], None] | None  # None ends the thread that gets it.


class ProcessPools:
    """A pool for each handler version in `options`, such as Celery's, and one for all other handlers."""

    def __init__(
        self,
        options: Mapping[str, PoolOptions],
        handlers: Handlers,
        credentials: Credentials,
        on_started: Callable[[], None],
    ) -> None:
        self._template = SpawnedTemplate(
            lambda: [each for each in handlers if each.run_in is RunIn.PROCESS and each.version not in options]
        )
        self._default = Pool(PoolOptions(start=self._template.start), credentials, on_started)
        self._by_version = {
            version: Pool(pool_options, credentials, on_started) for version, pool_options in options.items()
        }
        self._all = (self._default, *self._by_version.values())

    def __iter__(self) -> Iterator[Pool]:
        return iter(self._all)

    def for_handler(self, handler: Handler) -> Pool:
        return self._by_version.get(handler.version, self._default)

    def pids(self) -> list[int]:
        return [pid for pool in self for pid in pool.pids()]

    def prepare(self) -> list[Future[Any]]:
        """Start the template and the children that are kept ready, and return the futures of their starts."""
        return [self._template.prepare(), *(child for pool in self for child in pool.fill())]

    def stop(self) -> None:
        for pool in self:
            pool.stop()
        self._template.close()


class Runners:
    """Runs attempts, and calls `on_outcome` when an outcome is known and `on_end` after the cleanup, in any thread.

    The last argument of `on_outcome` says whether Django signal receivers have yet to run.
    """

    def __init__(
        self,
        profile: Profile,
        pools: ProcessPools,
        *,
        with_traceback: bool,
        on_outcome: Callable[[Attempt, KnownOutcome, bool], None],
        on_end: Callable[[Attempt, Report | None], None],
    ) -> None:
        self.threads = ThreadPool(profile.concurrency, name=f"orbit-{profile.worker_name}")
        self.coroutines = CoroutineLoop(name=f"orbit-{profile.worker_name}-coroutines")
        self._pools = pools
        self._database_threads = DatabaseThreads()
        self._resets = TaskResets()
        self._with_traceback = with_traceback
        self._on_outcome = on_outcome
        self._on_end = on_end

    def submit(self, attempt: Attempt, handler: Handler, context: Context, *, busy: int) -> None:
        try:
            if handler.run_in is RunIn.COROUTINE:
                self.coroutines.submit(attempt.attempt_id, self._run_coroutine(attempt, handler, context))
            else:
                self.threads.submit(partial(self._run_function, attempt, handler, context), busy=busy)
        except (RuntimeError, OSError) as error:
            message = f"the thread for {handler.label} did not start: {error}"
            self._on_end(attempt, Report("FAILED", code="THREAD_NOT_STARTED", message=message))

    def withdraw(self, attempt: Attempt) -> None:
        """Return a coroutine's task to its queue if it has not begun. Call it while the coroutines' loop is blocked."""
        if self.coroutines.withdraw(attempt.attempt_id):
            # A wait that is already over queues the task again without using a retry.
            until = format_instant(OfferedTask(attempt.task).available_at)
            self._on_end(attempt, Report("WAITING", wait=encode_text({"until": until})))

    def stop(self, *, join_threads: bool) -> None:
        self.threads.stop(timeout=JOIN_SECONDS if join_threads else 0.0)
        self.coroutines.stop()
        self._pools.stop()
        persistent.close_all()

    # -- In the handlers' threads

    def _run_function(self, attempt: Attempt, handler: Handler, context: Context) -> None:
        report = None
        with_traceback = self._with_traceback
        on_outcome = partial(self._on_outcome, attempt)
        # If an error escapes the block, it is printed and `report` stays None. The attempt's lease then expires.
        with errors_printed(f"running {handler.label}", also=BaseException):
            if handler.run_in is RunIn.PROCESS:
                self._resets.invalidate()  # A log handler may make queries in this thread.
                pool = self._pools.for_handler(handler)
                report = pool.execute(handler, context, attempt, with_traceback=with_traceback, on_outcome=on_outcome)
            else:
                with self._resets:
                    report = execute(handler, context, with_traceback=with_traceback, on_outcome=on_outcome)
        self._on_end(attempt, report)

    async def _run_coroutine(self, attempt: Attempt, handler: Handler, context: Context) -> None:
        report = None

        # The `async with` below binds `database_thread`, which is None without Django.
        def on_outcome(outcome: KnownOutcome, has_receivers: bool) -> None:
            if database_thread is None:
                self._on_outcome(attempt, outcome, has_receivers)
            else:  # The task has not ended while its last `sync_to_async` call still runs in that thread.
                database_thread.submit(self._on_outcome, attempt, outcome, has_receivers)

        with errors_printed(f"running {handler.label}", also=asyncio.CancelledError):
            async with self._database_threads.own_thread() as database_thread:
                report = await execute_coroutine(
                    handler, context, with_traceback=self._with_traceback, on_outcome=on_outcome
                )
        self._on_end(attempt, report)


class ThreadPool:
    """At most `size` daemon threads, started on demand. Jobs must not raise.

    A job goes to the thread that became idle last. If the threads took turns under a light load, each one's database
    connection would be idle for long enough to need a check before every task.

    Not a ThreadPoolExecutor: for tasks of microseconds, a future per attempt costs more than the task.
    """

    def __init__(self, size: int, *, name: str) -> None:
        self._size = size
        self._name = name
        self._lock = threading.Lock()  # Keeps a job from entering the backlog while a thread becomes idle.
        self._backlog: deque[_Job] = deque()
        self._idle_inboxes: list[queue.SimpleQueue[_Job]] = []
        self._threads: list[threading.Thread] = []
        self._usable = 0  # threads that are neither stuck nor about to end

    def submit(self, job: Callable[[], None], *, busy: int) -> None:
        """Call it from one thread only. `busy` counts the unfinished jobs, including this one."""
        if self._usable < min(busy, self._size):
            self._start_thread()
        self._assign(job)

    def replace_stuck(self) -> None:
        """Start a thread in place of one whose handler is stuck."""
        self._usable -= 1
        self._start_thread()

    def retire_one(self) -> None:
        """End one thread, because a stuck one has returned."""
        self._assign(None)

    def _start_thread(self) -> None:
        self._threads = [thread for thread in self._threads if thread.is_alive()]
        thread = threading.Thread(target=self._work, name=f"{self._name}-{len(self._threads) + 1}", daemon=True)
        thread.start()
        self._threads.append(thread)
        self._usable += 1

    def _assign(self, job: _Job) -> None:
        with self._lock:
            if self._idle_inboxes:
                self._idle_inboxes.pop().put(job)
            else:
                self._backlog.append(job)

    def _next_job(self, inbox: queue.SimpleQueue[_Job]) -> _Job:
        with self._lock:
            if self._backlog:
                return self._backlog.popleft()
            self._idle_inboxes.append(inbox)
        return inbox.get()

    def _work(self) -> None:
        inbox: queue.SimpleQueue[_Job] = queue.SimpleQueue()
        while (job := self._next_job(inbox)) is not None:
            job()
            del job  # An idle thread must not keep its last task in memory.

    def stop(self, *, timeout: float) -> None:
        for _ in self._threads:
            self._assign(None)
        deadline = time.monotonic() + timeout
        for thread in self._threads:
            thread.join(max(0.0, deadline - time.monotonic()))


class CoroutineLoop:
    """A separate event loop, so that a coroutine that blocks it delays no lease renewal."""

    def __init__(self, *, name: str) -> None:
        self._name = name
        self._loop: asyncio.AbstractEventLoop | None = None
        self._tasks: dict[str, asyncio.Task[None]] = {}
        # The coroutines that have not begun. Whichever thread removes one owns it: to run it, or to discard it.
        self._waiting: dict[str, Coroutine[Any, Any, None]] = {}
        self._stopped = False
        self._probed_at: float | None = None

    def submit(self, key: str, coroutine: Coroutine[Any, Any, None]) -> None:
        """Schedule `coroutine`, which must not raise. Raises RuntimeError if the loop cannot start."""
        if self._loop is None:
            loop = asyncio.new_event_loop()
            loop.set_default_executor(TrackingExecutor())
            threading.Thread(target=self._run, args=(loop,), name=self._name, daemon=True).start()
            self._loop = loop
        self._waiting[key] = coroutine
        self._loop.call_soon_threadsafe(self._start, key)

    def withdraw(self, key: str) -> bool:
        """Discard the coroutine unless it has begun, and return whether it was discarded."""
        coroutine = self._waiting.pop(key, None)
        if coroutine is None:
            return False
        coroutine.close()
        return True

    def cancel(self, key: str) -> None:
        if self._loop is not None:
            self._loop.call_soon_threadsafe(self._cancel, key)

    def blocked_seconds(self, now: float) -> float:
        """Return the age of the unanswered probe, or else send one. Call it regularly."""
        probed_at = self._probed_at  # Read once, because the loop's thread resets it.
        if probed_at is not None:
            return now - probed_at
        if self._loop is not None:
            self._probed_at = now
            self._loop.call_soon_threadsafe(self._answer_probe)
        return 0.0

    def _answer_probe(self) -> None:
        self._probed_at = None

    def stop(self) -> None:
        if self._loop is not None:
            self._stopped = True
            self._loop.call_soon_threadsafe(self._loop.stop)

    def _run(self, loop: asyncio.AbstractEventLoop) -> None:
        # An asyncio task can end `run_forever` by raising SystemExit or KeyboardInterrupt.
        while not self._stopped:
            with errors_printed("an asyncio task", also=KeyboardInterrupt):
                loop.run_forever()

    def _start(self, key: str) -> None:
        if key not in self._waiting:
            return
        task = self._tasks[key] = asyncio.create_task(self._begin(key))
        task.add_done_callback(lambda _: self._tasks.pop(key, None))

    async def _begin(self, key: str) -> None:
        coroutine = self._waiting.pop(key, None)
        if coroutine is not None:
            await coroutine

    def _cancel(self, key: str) -> None:
        task = self._tasks.get(key)
        if task is not None:
            # `call_soon` lets the asyncio task begin first. If it were cancelled before that, it would never report an
            # outcome.
            task.get_loop().call_soon(task.cancel)
