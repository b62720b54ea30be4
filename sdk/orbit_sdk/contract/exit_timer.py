"""Ends a process whose orderly exit takes too long."""

import os
import queue
import threading
import time
from collections.abc import Callable


class ExitTimer:
    """Create this before the interpreter begins to exit, because no thread can be started after that."""

    def __init__(self, status: int, *, before_exit: Callable[[], None] = lambda: None) -> None:
        self._status = status
        self._before_exit = before_exit
        self._seconds: queue.SimpleQueue[float] = queue.SimpleQueue()
        threading.Thread(target=self._run, name="orbit-exit", daemon=True).start()

    def start(self, seconds: float) -> None:
        """Begin the countdown. Only the first call has an effect."""
        self._seconds.put(seconds)

    def _run(self) -> None:
        time.sleep(self._seconds.get())
        self._before_exit()
        os._exit(self._status)
