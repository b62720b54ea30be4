"""Forks a worker's child processes from its template.

Forking the running worker itself would copy its locks and sockets in an unknown state.

`TemplateLink` is the worker's side, and `Forker` runs in the template. To start a child:

1. The worker sends the template two sockets: the child's *pipe*, which will carry its jobs, and a *channel*.
2. The template forks, and sends the child's process ID on the channel.
3. The worker sends the function to run on the channel. The child reads it, and closes its copy of the channel.
4. When the child exits, the template sends the exit code on the channel.
"""

import gc
import os
import signal
import socket
import sys
import threading
import traceback
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection, Pipe, wait
from typing import NoReturn

from orbit_sdk.internals.checking import require
from orbit_sdk.internals.python import FORK_NAMES, run_fork_handlers
from orbit_sdk.worker.running.system import inheritance, log_rotation
from orbit_sdk.worker.running.system.forks import detach_on_fork, detach_private_descriptors, stop_signals_blocked

FORK_SECONDS_MAX = 60.0
EXIT_SECONDS = 5.0
Target = Callable[[Connection], bool]  # What a child runs. It must be picklable, and returns whether its worker stops.


class TemplateLink:
    def __init__(self, requests: socket.socket) -> None:
        requests.setblocking(True)  # The program may have set a default timeout.
        detach_on_fork(requests)
        self._requests = requests

    def start(self, target: Target, pipe: Connection) -> ForkedProcess:
        """Raises OSError or EOFError."""
        channel, other_end = Pipe()
        detach_on_fork(channel)
        with other_end:
            # The byte has no meaning. Descriptors can only be sent along with some data.
            socket.send_fds(self._requests, [b"f"], [pipe.fileno(), other_end.fileno()])
        if not channel.poll(FORK_SECONDS_MAX):
            raise TimeoutError(f"the template process did not answer within {FORK_SECONDS_MAX:g} s")
        answer = channel.recv()
        if isinstance(answer, OSError):
            raise answer
        channel.send((inheritance.LateState.of_this_process(), target))
        return ForkedProcess(answer, channel)

    @property
    def is_alive(self) -> bool:
        # The template never writes to this socket, so only its exit makes it readable.
        return not wait([self._requests], 0)

    def disconnect(self) -> None:
        """Make the template kill its remaining children and exit."""
        with self._requests:
            self._requests.shutdown(socket.SHUT_WR)


class Template(TemplateLink):
    """A template that is a copy of the worker. Creating it forks the worker. Raises OSError or ConfigError.

    With `keeps_exit_handlers`, a child that ends with its worker also runs the `atexit` functions that it inherits.
    """

    def __init__(self, *, keeps_exit_handlers: bool = False) -> None:
        requests, template_end = socket.socketpair()
        super().__init__(requests)
        prepare_to_fork()
        worker_pid = os.getpid()
        with stop_signals_blocked(), template_end:
            self.pid = os.fork()
            if self.pid == 0:
                _run_and_exit(lambda: Forker(template_end, keeps_exit_handlers, signals_to=worker_pid).run())

    def close(self) -> None:
        with self._requests:
            self._requests.shutdown(socket.SHUT_WR)
            if not wait([self._requests], EXIT_SECONDS):
                os.kill(self.pid, signal.SIGKILL)
        with suppress(ChildProcessError):  # As PID 1, this process also collects exit statuses elsewhere.
            os.waitpid(self.pid, 0)


def prepare_to_fork() -> None:
    require(FORK_NAMES)
    log_rotation.follow_rotations()
    _flush_output()
    gc.collect()
    gc.freeze()  # A collection writes to every object that it visits, which would copy the shared pages.


class ForkedProcess:
    """The template reports its exit code, so that stays unknown if the template has died."""

    def __init__(self, pid: int, channel: Connection) -> None:
        self.pid = pid
        self.exitcode: int | None = None
        self._channel = channel
        self._joining = threading.Lock()

    def join(self, timeout: float | None = None) -> None:
        with self._joining:
            if not self._channel.closed and self._channel.poll(timeout):
                with self._channel, suppress(EOFError, OSError):  # The template has died.
                    self.exitcode = self._channel.recv()

    def kill(self) -> None:
        if self.exitcode is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)


class Forker:
    """Runs in the template. It forwards SIGTERM to the PID `signals_to`."""

    def __init__(self, requests: socket.socket, keeps_exit_handlers: bool, *, signals_to: int | None = None) -> None:
        detach_private_descriptors()
        requests.setblocking(True)
        self._keeps_exit_handlers = keeps_exit_handlers
        self._requests = requests
        self._channels: dict[int, Connection] = {}
        # Python writes to `_wakeup` when a signal such as SIGCHLD arrives, which wakes `run`.
        self._signaled, self._wakeup = os.pipe()
        os.set_blocking(self._wakeup, False)
        signal.set_wakeup_fd(self._wakeup)
        # Signals for the whole service must not end the template. SIGINT remains blocked. `_handlers` keeps the
        # program's handlers, which each child restores.
        numbers = (signal.SIGCHLD, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1)
        self._handlers = {number: signal.signal(number, lambda number, frame: None) for number in numbers}
        self._signals_to = signals_to
        self._handlers[signal.SIGTERM] = signal.signal(signal.SIGTERM, self._pass_to_worker)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])

    def _pass_to_worker(self, number: int, frame: object) -> None:
        """Forward SIGTERM, because a Celery task that signals its parent means to stop its worker."""
        if self._signals_to is not None and os.getppid() == self._signals_to:
            os.kill(self._signals_to, number)

    def run(self) -> None:
        while True:
            ready = wait([self._requests, self._signaled])
            if self._signaled in ready:
                os.read(self._signaled, 4096)
                self._report_exits()
            if self._requests in ready:
                request, descriptors, _, _ = socket.recv_fds(self._requests, 1, 2)
                if not request:
                    break
                ends = [Connection(descriptor) for descriptor in descriptors]
                if len(ends) == 2:  # Fewer arrive at the limit of open files.
                    self._fork(*ends)
                del ends  # If only one descriptor arrived, this closes it, so that the worker does not wait for it.
        self._kill_children()

    def _kill_children(self) -> None:
        for pid in self._channels:
            os.kill(pid, signal.SIGKILL)
            with suppress(ProcessLookupError, PermissionError):  # The child has not created its process group yet.
                os.killpg(pid, signal.SIGKILL)
            os.waitpid(pid, 0)

    def _fork(self, pipe: Connection, channel: Connection) -> None:
        with pipe, stop_signals_blocked():
            try:
                pid = os.fork()
            except OSError as error:  # The system may be out of memory or processes for now.
                with channel:
                    _answer(channel, error)
                return
            if pid == 0:
                _run_and_exit(lambda: self._become_child(pipe, channel))
        self._channels[pid] = channel
        _answer(channel, pid)

    def _report_exits(self) -> None:
        for pid in list(self._channels):
            has_exited, status = os.waitpid(pid, os.WNOHANG)
            if has_exited:
                with self._channels.pop(pid) as channel:
                    _answer(channel, os.waitstatus_to_exitcode(status))

    def _become_child(self, pipe: Connection, channel: Connection) -> None:
        signal.set_wakeup_fd(-1)
        for number, handler in self._handlers.items():
            signal.signal(number, signal.SIG_DFL if handler is None else handler)
        os.close(self._signaled)
        os.close(self._wakeup)
        self._requests.close()
        for sibling in self._channels.values():
            sibling.close()
        inheritance.disown_resources()
        exit_handlers = inheritance.ExitHandlers(_exit, keeps_inherited=self._keeps_exit_handlers)
        with channel:
            state, target = channel.recv()
        state.apply()
        run_fork_handlers()  # With these, libraries such as kombu drop their inherited connections.
        worker_stops = target(pipe)
        exit_handlers.run(worker_stops=worker_stops)


def _answer(channel: Connection, answer: int | OSError) -> None:
    with suppress(OSError):  # The worker no longer waits for this child.
        channel.send(answer)


def _run_and_exit(function: Callable[[], None]) -> NoReturn:
    # A forked process must never return into the code that forked it.
    status = 1
    try:
        function()
        status = 0
    except BaseException:
        traceback.print_exc()
    finally:
        _exit(status)


def _exit(status: int = 0) -> NoReturn:
    _flush_output()
    os._exit(status)


def _flush_output() -> None:
    for stream in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__):
        if stream is not None:
            with suppress(OSError, ValueError):  # It is closed.
                stream.flush()
