"""Ends a server process whose background work has died or hangs, so that its supervisor starts a new one.

Such a process would still answer its probes. It exits without draining, because a drain may need the failed thread.
"""

import asyncio
import logging
import os
import sys
import threading
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final, NoReturn

from tasks_app.contract.stop_signals import ExitTimer

logger = logging.getLogger(__name__)

CHECK_SECONDS: Final = 5.0
# A batch hangs after this many checks (15 minutes), which is far beyond all timeouts, so an outage restarts nothing.
# Checks are counted instead of time, so that a suspension of the whole process does not count.
CHECKS_MAX: Final = 180
LOG_SECONDS: Final = 5.0
EXIT_STATUS: Final = 1


@dataclass(eq=False, slots=True)
class _Batch:
    thread: threading.Thread
    checks: int = 0


_batches: set[_Batch] = set()


def start() -> None:
    """From now on, the process ends if any thread dies of an exception or a `watched` batch hangs."""
    threading.excepthook = _thread_died
    threading.Thread(target=_watch, name="orbit-watchdog", daemon=True).start()


@contextmanager
def watched() -> Iterator[None]:
    batch = _Batch(threading.current_thread())
    _batches.add(batch)
    try:
        yield
    finally:
        _batches.remove(batch)


def exit_if_failed(task: asyncio.Task[None]) -> None:
    """A done callback that ends the process if an asyncio task has died of an exception."""
    if not task.cancelled() and (error := task.exception()) is not None:
        _exit(f"the task {task.get_name()} died", error)


def _thread_died(failure: threading.ExceptHookArgs) -> None:
    _exit(f"the thread {threading.current_thread().name} died", failure.exc_value)


def _watch() -> None:
    while True:
        time.sleep(CHECK_SECONDS)
        for batch in _batches.copy():
            batch.checks += 1
            if batch.checks > CHECKS_MAX:
                stack = traceback.format_stack(sys._current_frames().get(batch.thread.ident or 0))
                _exit(f"the thread {batch.thread.name} hangs at:\n{''.join(stack)}", None)


def _exit(detail: str, error: BaseException | None) -> NoReturn:
    try:
        # Writing to the log may hang too, so this timer ends the process after `LOG_SECONDS` in any case.
        ExitTimer(EXIT_STATUS).start(LOG_SECONDS)
        logger.critical("background work has stopped, so the process exits", extra={"detail": detail}, exc_info=error)
    finally:
        os._exit(EXIT_STATUS)
