"""Runs the coroutines of attempts that have a thread, such as async Django tasks, in one event loop per process.

Attempts share the loop, because a module-level client binds its connections to one. A watching thread measures how long
each task's code blocks the loop. After BLOCKING_SECONDS, that task gets a new loop for each attempt, unless it keeps
sockets open in the shared one. A `_Run` is one attempt, and a `_History` covers all attempts with one task name.
"""

import asyncio
import os
import selectors
import sys
import threading
import time
import traceback
from collections import defaultdict
from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from importlib import import_module
from typing import Any

from orbit_sdk.worker.databases.releasing import Releaser, ReleasingExecutor, current_releaser
from orbit_sdk.worker.handling.context import OfferedTask
from orbit_sdk.worker.internals.asgiref import executor_of_caller, is_called_from_a_loop, using_loop
from orbit_sdk.worker.reporting.events import logger
from orbit_sdk.worker.reporting.observers import errors_printed
from orbit_sdk.worker.running.event_loops import is_in_event_loop
from orbit_sdk.worker.running.thread_calls import TrackingExecutor
from orbit_sdk.worker.workflows.suspension import new_task

type Call[T] = Callable[[], Coroutine[Any, Any, T]]

BLOCKING_SECONDS = 1.0  # in one attempt or in consecutive ones
WAIT_SECONDS_MAX = 10.0  # for a blocked loop, before an attempt starts in a new one
_SAMPLE_SECONDS = 0.05
_THREADS_MAX = 1024  # for `asyncio.to_thread`, whose default would be below the worker's concurrency


@dataclass
class _History:
    blocked_seconds: float = 0.0  # It is reset when an attempt ends without having blocked the loop.
    is_blocking: bool = False  # `blocked_seconds` has reached BLOCKING_SECONDS. This is never reset.
    keeps_connections: bool = False  # An attempt has left a socket open, which is bound to the shared loop.


@dataclass(eq=False)
class _Run:
    name: str
    task_id: str
    has_blocked: bool = False
    sockets: dict[int, int | None] = field(default_factory=dict)  # the inode of each socket it used, by descriptor
    subtasks: set[asyncio.Task[Any]] = field(default_factory=set)  # the asyncio tasks to cancel when it ends

    def has_connections(self) -> bool:
        return any(_inode(descriptor) == inode for descriptor, inode in self.sockets.copy().items())


_current: ContextVar[_Run | None] = ContextVar("orbit_run", default=None)


class _LastingLoop:
    def __init__(self) -> None:
        self._inherited: list[object] = []
        self._reset()
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(after_in_child=self._after_fork)

    def _reset(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        # Attempts enter the loop one at a time, so that if one blocks it at once, the others can still use new loops.
        self._entry = threading.Lock()
        self._histories: defaultdict[str, _History] = defaultdict(_History)
        self._runs: set[_Run] = set()
        self._owners: dict[asyncio.Task[Any] | None, _Run] = {}  # the attempt to which each asyncio task belongs
        self._needs_watching = threading.Event()
        self._blocked_seconds = 0.0  # how long the current probe has been unanswered

    def _after_fork(self) -> None:
        self._inherited += [self._loop, self._owners]  # Finalizing them would run the parent's cleanup code.
        self._reset()

    def run[T](self, call: Call[T], task: OfferedTask) -> T:
        loop = self._enter(task)
        if loop is None:
            return asyncio.run(call())
        return asyncio.run_coroutine_threadsafe(self._await(call, task), loop).result()

    def run_with_django[T](self, call: Call[T], task: OfferedTask) -> T:
        """Like `run`, but `sync_to_async` uses this thread, and so its database connections."""
        sync = import_module("asgiref.sync")
        loop = None if is_called_from_a_loop() else self._enter(task)  # An async test has its own loop.
        if (releaser := current_releaser()) is not None and _current.get() is None:
            call = partial(_await_releasing, call, releaser)
        result: T
        with using_loop(loop):
            if loop is None:
                result = sync.async_to_sync(call)()
            else:
                result = sync.async_to_sync(self._await)(call, task)
        return result

    def held_up_seconds(self) -> float:
        """Return for how long one attempt has blocked others."""
        return self._blocked_seconds if len(self._runs) > 1 else 0.0

    def task_ids(self) -> set[str]:
        """Return the tasks that run in the shared loop."""
        return {run.task_id for run in self._runs.copy()}

    # -- In the attempt's thread

    def _enter(self, task: OfferedTask) -> asyncio.AbstractEventLoop | None:
        """Return the shared loop once it responds, or None if the attempt must use a new loop.

        If it returns the loop, `_entry` stays locked until `_await` runs there.
        """
        # The caller may be part of an attempt that is already in the loop. Waiting for the loop could then deadlock.
        if _current.get() is not None or is_in_event_loop():
            return None
        blocked_seconds_max = WAIT_SECONDS_MAX
        if task.attempt_timeout_ms is not None:  # The wait must leave most of the timeout to the task.
            blocked_seconds_max = min(blocked_seconds_max, task.attempt_timeout_ms / 1000 / 4)

        def wait_unless_blocked(wait: Callable[..., bool]) -> bool:
            while self._blocked_seconds < blocked_seconds_max and not self._needs_own_loop(task.handler):
                if wait(timeout=_SAMPLE_SECONDS):
                    return True
            return False

        if not wait_unless_blocked(self._entry.acquire):
            return None
        loop_responds = False
        try:
            if self._loop is None:
                self._loop = self._start()
            loop = self._loop
            self._needs_watching.set()
            answered = _probe(loop)
            loop_responds = wait_unless_blocked(answered.wait)
        finally:
            if not loop_responds:
                self._entry.release()
        return loop if loop_responds else None

    def _needs_own_loop(self, name: str) -> bool:
        history = self._histories[name]
        if not history.is_blocking or history.keeps_connections:
            return False
        # `keeps_connections` is set only when an attempt ends, so look at the task's running attempts too.
        return not any(run.name == name and run.has_connections() for run in self._runs.copy())

    def _start(self) -> asyncio.AbstractEventLoop:
        # On Windows, a loop with a selector cannot start subprocesses.
        loop = asyncio.new_event_loop() if sys.platform == "win32" else asyncio.SelectorEventLoop(_Selector())
        loop.set_default_executor(TrackingExecutor(_THREADS_MAX))
        loop.set_task_factory(self._create_task)
        thread = threading.Thread(target=_run_forever, args=(loop,), name="orbit-loop", daemon=True)
        thread.start()
        threading.Thread(target=self._watch, args=(loop, thread), name="orbit-loop-watch", daemon=True).start()
        return loop

    # -- In the loop

    async def _await[T](self, call: Call[T], task: OfferedTask) -> T:
        run = _Run(task.handler, task.task_id)
        history = self._histories[run.name]
        self._runs.add(run)
        self._needs_watching.set()
        self._entry.release()
        self._owners[asyncio.current_task()] = run
        _current.set(run)
        try:
            return await call()
        finally:
            try:
                await _cancel(run.subtasks)
                if run.sockets:
                    await asyncio.sleep(0)  # A closed transport closes its socket in the next iteration.
                    history.keeps_connections |= run.has_connections()
            finally:
                _current.set(None)  # `async_to_sync` copies context variables back to its caller.
                del self._owners[asyncio.current_task()]
                self._runs.remove(run)
                if not run.has_blocked:
                    history.blocked_seconds = 0.0

    def _create_task(self, loop: asyncio.AbstractEventLoop, coroutine: Any, /, **options: Any) -> asyncio.Task[Any]:
        task = new_task(coroutine, loop=loop, **options)
        run = _current.get()
        if run is not None:
            self._owners[task] = run
            task.add_done_callback(self._owners.pop)
            # A library's asyncio tasks are not cancelled with the attempt: a connection pool needs them later.
            if not _is_called_by_a_library(run.name):
                run.subtasks.add(task)
                task.add_done_callback(run.subtasks.discard)
        return task

    # -- In the watching thread

    def _watch(self, loop: asyncio.AbstractEventLoop, thread: threading.Thread) -> None:
        while self._needs_watching.wait():
            self._needs_watching.clear()
            answered = _probe(loop)
            while not answered.wait(_SAMPLE_SECONDS):
                self._blocked_seconds += _SAMPLE_SECONDS
                with errors_printed("watching the event loop"):
                    if not _is_importing(thread):  # An import blocks only once.
                        self._charge_sample_to(self._owners.get(asyncio.current_task(loop)))
            self._blocked_seconds = 0.0
            if self._runs or self._entry.locked():
                self._needs_watching.set()
            time.sleep(_SAMPLE_SECONDS)

    def _charge_sample_to(self, run: _Run | None) -> None:
        if run is None:
            return
        run.has_blocked = True
        history = self._histories[run.name]
        history.blocked_seconds += _SAMPLE_SECONDS
        if history.blocked_seconds >= BLOCKING_SECONDS and not history.is_blocking:
            history.is_blocking = True
            logger.warning("the task %s blocks its event loop: wrap its blocking calls in sync_to_async()", run.name)


class _Selector(selectors.DefaultSelector):
    """Notes which attempt uses each socket that asyncio waits for."""

    def register(self, fileobj: Any, events: int, data: object = None) -> selectors.SelectorKey:
        key = super().register(fileobj, events, data)
        run = _current.get()
        if run is not None:
            run.sockets[key.fd] = _inode(key.fd)
        return key


async def _await_releasing[T](call: Call[T], releaser: Releaser) -> T:
    """Make the attempt's thread release its database connections while the coroutine awaits something else."""
    executor = executor_of_caller()
    releaser.rest_after_calls(executor.submit)  # Middleware may have connected.
    executor.submit = ReleasingExecutor(executor, releaser).submit
    try:
        return await call()
    finally:
        del executor.submit
        releaser.stop_resting()


def _inode(descriptor: int) -> int | None:
    """Return the inode, which tells a socket from a later one with the same descriptor."""
    try:
        return os.fstat(descriptor).st_ino
    except OSError:
        return None


def _run_forever(loop: asyncio.AbstractEventLoop) -> None:
    asyncio.set_event_loop(loop)
    while True:  # An asyncio task can end `run_forever` with SystemExit or `stop`.
        with errors_printed("an asyncio task", also=KeyboardInterrupt):
            loop.run_forever()


def _probe(loop: asyncio.AbstractEventLoop) -> threading.Event:
    answered = threading.Event()
    loop.call_soon_threadsafe(answered.set)
    return answered


async def _cancel(tasks: set[asyncio.Task[Any]]) -> None:
    cancelled = [task for task in tasks if task.cancel()]
    if cancelled:
        await asyncio.wait(cancelled)


def _is_importing(thread: threading.Thread) -> bool:
    frames = traceback.walk_stack(sys._current_frames()[thread.ident or 0])
    return any(frame.f_code.co_filename.startswith("<frozen importlib") for frame, _ in frames)


def _is_called_by_a_library(task_name: str) -> bool:
    """Whether the nearest caller outside asyncio and Orbit is in an installed package other than the task's own."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package not in ("asyncio", "orbit_sdk"):
            is_installed = f"-packages{os.sep}" in frame.f_code.co_filename
            return is_installed and package != task_name.partition(".")[0]
    return False


lasting_loop = _LastingLoop()
