"""Runs calls in the main thread, where Celery runs `worker_ready` and the tasks of its solo pool."""

import contextvars
import queue
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any

from orbit_sdk.shared.stop_signals import SIGNAL_POLL_SECONDS
from orbit_sdk.worker.databases.django_connections import fresh_connections
from orbit_sdk.worker.running.system.forks import guarded_forks


class MainThread:
    """A queue of calls, which other threads fill with `call` and the main thread works off with `serve`."""

    def __init__(self) -> None:
        # Not a SimpleQueue, whose timed `get` waits forever if a signal's handler returns after the deadline.
        self._calls: queue.Queue[tuple[Callable[[], Any], Future[Any]]] = queue.Queue()

    def call(self, function: Callable[..., Any], *args: Any) -> Any:
        """Have the main thread call `function` in this context. Wait, and return its value or raise its error."""
        outcome: Future[Any] = Future()
        self._calls.put((partial(contextvars.copy_context().run, function, *args), outcome))
        return outcome.result()

    def serve(self, is_needed: Callable[[], bool]) -> None:
        """Make the queued calls for as long as `is_needed` returns True."""
        while is_needed():
            try:
                # The timeout lets this thread handle signals and ask `is_needed` again.
                function, outcome = self._calls.get(timeout=SIGNAL_POLL_SECONDS)
            except queue.Empty:
                continue
            try:
                # A process that the call forks drops the worker's signal handlers and sockets. The database connections
                # are reset before and after the call.
                with guarded_forks(in_main_thread=True), fresh_connections():
                    value = function()
            except BaseException as error:  # `call` raises it in the thread that is waiting.
                outcome.set_exception(error)
            else:
                outcome.set_result(value)
