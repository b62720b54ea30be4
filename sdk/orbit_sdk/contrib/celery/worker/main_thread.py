"""Runs calls in the main thread, where Celery runs `worker_ready` and the tasks of its solo pool."""

import contextvars
import queue
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any

from orbit_sdk.contract.stop_signals import SIGNAL_POLL_SECONDS
from orbit_sdk.worker.databases.django_connections import fresh_connections
from orbit_sdk.worker.running.system.forks import guarded_forks


class MainThread:
    """Other threads use `call`, which waits until the main thread has run the function in `serve`."""

    def __init__(self) -> None:
        # Not a SimpleQueue, whose timed `get` waits forever if a signal's handler returns after the deadline.
        self._calls: queue.Queue[tuple[Callable[[], Any], Future[Any]]] = queue.Queue()

    def call(self, function: Callable[..., Any], *args: Any) -> Any:
        outcome: Future[Any] = Future()
        self._calls.put((partial(contextvars.copy_context().run, function, *args), outcome))
        return outcome.result()

    def serve(self, is_needed: Callable[[], bool]) -> None:
        while is_needed():
            try:
                # The timeout lets this thread handle signals and ask `is_needed` again.
                function, outcome = self._calls.get(timeout=SIGNAL_POLL_SECONDS)
            except queue.Empty:
                continue
            try:
                with guarded_forks(in_main_thread=True), fresh_connections():
                    value = function()
            except BaseException as error:  # `call` raises it in the thread that is waiting.
                outcome.set_exception(error)
            else:
                outcome.set_result(value)
