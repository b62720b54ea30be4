"""Gives the signals that reach `celery worker` the meaning that they have in Celery."""

import os
import signal

from celery.apps.worker import install_cry_handler, install_rdb_handler

from orbit_sdk.contract.stop_signals import STOP_SIGNALS, DuplicateFilter
from orbit_sdk.contrib.celery.worker.controller import Controller, Shutdown
from orbit_sdk.worker.stopping.exit_reports import process_exit
from orbit_sdk.worker.worker import ExtensibleWorker

DISCONNECT_SECONDS = 3.0  # how long a forced exit waits for the worker to stop


class Stops:
    """A warm stop waits for running tasks. A cold one kills their processes after `worker_soft_shutdown_timeout`."""

    def __init__(self, controller: Controller, worker: ExtensibleWorker) -> None:
        self._controller = controller
        self._worker = worker
        self._received: dict[int, DuplicateFilter] = {}  # Signals differ in meaning, so each has its own filter.

    def install(self) -> None:
        """The worker must already be running."""
        numbers = [*STOP_SIGNALS, signal.SIGQUIT]
        # SIGHUP restarts the worker. A terminal also sends it when it closes, which must not cause a restart.
        if not os.isatty(1):
            numbers.append(signal.SIGHUP)
        for number in numbers:
            signal.signal(number, self._handle)
        install_cry_handler()
        install_rdb_handler()

    @property
    def is_requested(self) -> bool:
        return bool(self._received)

    def _handle(self, number: int, frame: object) -> None:
        is_remapped = number == signal.SIGTERM and os.environ.get("REMAP_SIGTERM") == "SIGQUIT"
        is_second_interrupt = number == signal.SIGINT and number in self._received
        is_first = not self.is_requested
        name = signal.Signals(number).name
        # One request can arrive twice in quick succession, for example from a terminal and from a parent process.
        is_new_request = self._received.setdefault(number, DuplicateFilter()).admit()
        if not is_new_request:
            return
        if number == signal.SIGQUIT or is_remapped or is_second_interrupt:
            self._stop_cold(name)
        elif is_first or self._controller.shutdown.sig == "SIGHUP":  # A later stop signal overrides a restart.
            exitcode = 1 if number == signal.SIGINT else 0
            self._controller.shutdown = Shutdown(name, "Warm", exitcode=exitcode)
            self._worker.drain()

    def _stop_cold(self, name: str) -> None:
        """A second request ends the running tasks at once.

        Only the prefork pool has children, which can be killed. With any other, the first request only drains the
        worker, and the second ends the whole process.
        """
        controller = self._controller
        is_repeated = controller.shutdown.how == "Cold"
        controller.shutdown = Shutdown(name, "Cold", exitcode=1)
        if controller.has_children:
            soft_seconds = float(controller.app.conf.get("worker_soft_shutdown_timeout") or 0)
            self._worker.drain_within(0.0 if is_repeated else soft_seconds)
        elif is_repeated:
            self._exit_with_tasks()
        else:
            self._worker.drain()

    def _exit_with_tasks(self) -> None:
        """Exit from the signal handler, because a task of the solo pool occupies the main thread."""
        self._worker.drain_within(0.0)
        try:
            self._worker.join(DISCONNECT_SECONDS)
        finally:
            process_exit.exit_now(1)
