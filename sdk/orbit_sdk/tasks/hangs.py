"""Logs an error, with a stack, for a task that keeps running after its timeout.

Such an attempt raises nothing for its middleware to report. So the record is logged in a copy of its context variables,
where an error tracker finds the scope that middleware has set up.
"""

import asyncio
import contextvars
import os
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from types import FrameType, TracebackType
from typing import Any

from orbit_sdk.worker.handling.context import Context
from orbit_sdk.worker.reporting.observers import errors_printed
from orbit_sdk.worker.running.event_loops import is_in_event_loop

# After its timeout, an attempt has 5 seconds to stop, and its process is killed after 6 seconds. Reporting before then
# leaves time to deliver the log record.
REPORT_AFTER_SECONDS = 4.0
_POLL_SECONDS = 0.2


@dataclass
class _Watched:
    variables: contextvars.Context
    thread_id: int
    coroutine: tuple[int, asyncio.Task[Any]] | None = None  # its loop's thread, and its asyncio task
    timed_out_at: float | None = None


@dataclass
class _Watchdog:
    """One thread for all attempts of a process, which runs only while there are any."""

    attempts: dict[Context, _Watched] = field(default_factory=dict)
    _lock: threading.Lock = field(default_factory=threading.Lock)
    _is_running: bool = False

    def add(self, ctx: Context, watched: _Watched) -> None:
        with self._lock:
            self.attempts[ctx] = watched
            if not self._is_running:
                with errors_printed("starting the thread that reports hanging tasks"):
                    threading.Thread(target=self._run, name="orbit-hangs", daemon=True).start()
                    self._is_running = True

    def reset(self) -> None:
        """A forked process has neither the thread nor the attempts."""
        self.attempts, self._lock, self._is_running = {}, threading.Lock(), False

    def _run(self) -> None:
        while True:
            time.sleep(_POLL_SECONDS)
            with self._lock:
                attempts = self.attempts.copy()
                if not attempts:
                    self._is_running = False
                    return
            for ctx, watched in attempts.items():
                with errors_printed("reporting a hanging task"):
                    self._check(ctx, watched)

    def _check(self, ctx: Context, watched: _Watched) -> None:
        now = time.monotonic()
        if watched.timed_out_at is None:
            if ctx.cancel_reason == "ATTEMPT_TIMEOUT":
                watched.timed_out_at = now
        elif now - watched.timed_out_at >= REPORT_AFTER_SECONDS and self.attempts.pop(ctx, None) is not None:
            watched.variables.run(_report, ctx, _frames_of(watched))


_watchdog = _Watchdog()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_watchdog.reset)


def reporting_a_hang(ctx: Context) -> AbstractContextManager[None]:
    return nullcontext() if ctx.task.attempt_timeout_ms is None else _watching(ctx)


@contextmanager
def _watching(ctx: Context) -> Iterator[None]:
    _watchdog.add(ctx, _Watched(contextvars.copy_context(), threading.get_ident()))
    try:
        follow_coroutine(ctx)
        yield
    finally:
        _watchdog.attempts.pop(ctx, None)


def follow_coroutine(ctx: Context) -> None:
    """Make the report of a hang show the calling coroutine's stack instead of the thread's."""
    watched = _watchdog.attempts.get(ctx)
    if watched is not None and is_in_event_loop() and (task := asyncio.current_task()):
        watched.coroutine = (threading.get_ident(), task)


def _report(ctx: Context, frames: list[FrameType]) -> None:
    """Log a TimeoutError with `frames` as its traceback, so that error trackers show where the task hangs."""
    stack = None
    for frame in reversed(frames):
        stack = TracebackType(stack, frame, frame.f_lasti, frame.f_lineno or 0)
    seconds = (ctx.task.attempt_timeout_ms or 0) / 1000
    error = TimeoutError(f"{ctx.task.handler} exceeded its timeout of {seconds:g} s and is still running")
    ctx.log.error("%s", error, exc_info=error.with_traceback(stack))


def _frames_of(watched: _Watched) -> list[FrameType]:
    if watched.coroutine is None:
        return _frames_of_thread(watched.thread_id)
    thread_id, task = watched.coroutine
    if task.done():
        return _frames_of_thread(watched.thread_id)
    awaited: Any = task.get_coro()
    if getattr(awaited, "cr_running", False):  # The coroutine is blocking its loop, so it is on that thread's stack.
        return _frames_of_thread(thread_id)
    frames = []
    while (frame := getattr(awaited, "cr_frame", None)) is not None:
        frames.append(frame)
        awaited = awaited.cr_await
    return frames


def _frames_of_thread(thread_id: int) -> list[FrameType]:
    frames, frame = [], sys._current_frames().get(thread_id)
    while frame is not None:
        frames.append(frame)
        frame = frame.f_back
    return frames[::-1]
