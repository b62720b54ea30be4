"""Runs a command's worker in this process, either as a supervisor's child or on its own."""

import os
import signal
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import astuple
from typing import Self

from orbit_sdk.contract.stop_signals import handle_stop_signals, stop_signals
from orbit_sdk.errors import OrbitError
from orbit_sdk.worker.reporting.events import EventLog
from orbit_sdk.worker.reporting.pulse import Beat
from orbit_sdk.worker.running.stuck import WorkerStuck
from orbit_sdk.worker.running.system.forks import detach_on_fork
from orbit_sdk.worker.running.system.memory import resident_kib
from orbit_sdk.worker.runtime import Runtime, WorkerRefused
from orbit_sdk.worker.session.lease_clock import elapsed
from orbit_sdk.worker.stopping.draining import Recycling
from orbit_sdk.worker.stopping.exit_reports import abandon_leftovers, limit_exit_time
from orbit_sdk.worker.supervision.supervisor import BEAT_FORMAT, PULSE_VARIABLE, SOCKET_VARIABLE, Notice, ProcessOptions
from orbit_sdk.worker.worker import Worker

SIGNAL_AGAIN_SECONDS = 1.0  # between the signals with which a child that has no worker yet stops itself
LEFTOVER_SECONDS = 5.0  # how long the exit waits for threads that tasks left behind


class SupervisedProcess:
    def __init__(self, link: socket.socket, pulse: socket.socket, options: ProcessOptions) -> None:
        self._link = link
        self._pulse = pulse
        self._recycling = Recycling(options.max_tasks, options.max_memory_mib, lambda: self._send(Notice.REPLACE))
        self._worker: Worker | None = None
        self._sent: set[Notice] = set()

    @classmethod
    def attach(cls, options: ProcessOptions) -> Self | None:
        """Connect to the supervisor that started this process, or return None if there is none."""
        if SOCKET_VARIABLE not in os.environ:
            return None
        return cls(_inherited_socket(SOCKET_VARIABLE), _inherited_socket(PULSE_VARIABLE), options)

    def watch_supervisor(self) -> None:
        """Make the process stop when its link closes. Call it before any long wait."""
        threading.Thread(target=self._watch_supervisor, name="orbit-supervisor", daemon=True).start()

    def run(self, worker: Worker, *, json: bool) -> int:
        """Run the worker, and return the number of attempts that it left unfinished."""
        self._worker = worker
        # A service manager signals every process, so a repeated signal must not cut the drain short.
        handle_stop_signals(lambda *_: self._request_stop())
        self._send(Notice.CONFIGURED)
        limit = self._recycling.max_memory_mib
        used = resident_kib() // 1024
        if limit is not None and used >= limit:
            EventLog(quiet=False, as_json=json).emit("memory_limit_too_low", limit=limit, used=used)
        worker._recycling = self._recycling
        worker.on_beat = self._send_beat
        worker.background.clear()  # The supervisor runs these jobs.
        unfinished: int | None = None
        try:
            unfinished = worker.run(json=json, signals=False)
            return unfinished
        except WorkerRefused:
            self._send(Notice.REFUSED)
            raise
        finally:
            # Python removes signal handlers as it exits. A signal would then kill the process, and look like a crash.
            handle_stop_signals(signal.SIG_IGN)
            # A thread that a task left behind must not delay the replacement. The first call limits the wait for such
            # threads, and the second limits the whole exit, in which Python also joins the threads of executors.
            status = 0 if unfinished == 0 else 1
            abandon_leftovers(at=elapsed() + LEFTOVER_SECONDS, status=status)
            limit_exit_time(status=status, after=LEFTOVER_SECONDS)

    def _request_stop(self) -> None:
        self._recycling.stop_requested = True
        if self._worker is not None:
            self._worker._call_soon(Runtime.wake)  # The event loop polls the flag, but rarely while it is idle.

    def _watch_supervisor(self) -> None:
        with suppress(ConnectionError):  # A killed supervisor may have left notices unread.
            self._link.recv(1)
        self._request_stop()
        # Before `run`, nothing polls the flag, and the command may be waiting for Orbit to become reachable. So this
        # process signals itself until it has exited or has a worker.
        while self._worker is None:
            os.kill(os.getpid(), signal.SIGTERM)
            time.sleep(SIGNAL_AGAIN_SECONDS)

    def _send(self, notice: Notice) -> None:
        if notice in self._sent:
            return
        self._sent.add(notice)
        with suppress(ConnectionError):
            self._link.sendall(notice.value)

    def _send_beat(self, beat: Beat) -> None:
        with suppress(OSError):  # The supervisor is gone or frozen, and the event loop must not wait for it.
            self._pulse.send(BEAT_FORMAT.pack(*astuple(beat)), socket.MSG_DONTWAIT)


def _inherited_socket(variable: str) -> socket.socket:
    descriptor = os.environ.pop(variable)  # Programs that tasks start must not inherit it.
    inherited = socket.socket(fileno=int(descriptor))
    inherited.set_inheritable(False)
    inherited.setblocking(True)  # The program may have set a default timeout.
    detach_on_fork(inherited)
    return inherited


def run_unsupervised(worker: Worker, *, json: bool, is_done: Callable[[], bool] = lambda: False) -> int:
    """Like `worker.run`, but threads that tasks left behind cannot delay the exit. `is_done` is for `--burst`."""
    unfinished: int | None = None
    with stop_signals(worker.stop) as signals:
        try:
            unfinished = worker.run(json=json, signals=False)
        except WorkerStuck as error:
            if signals:  # The process was asked to stop, so `Restarts` must not start it again.
                raise OrbitError(str(error)) from None
            raise
        finally:
            if threading.current_thread() is threading.main_thread():
                # A stop without a signal, before the command is done, means a failure, such as of a background job.
                was_meant_to_stop = bool(signals) or is_done()
                status = 0 if was_meant_to_stop and unfinished == 0 else 1
                abandon_leftovers(at=worker._drain_ends_at, status=status)
    if unfinished or worker._left_stuck_handlers:
        # A handler that still runs may use an executor's thread, for which Python would wait forever at its exit.
        limit_exit_time(status=0 if unfinished == 0 else 1)
    return unfinished
