"""Forks a worker's child processes from its template, and decides what they keep of the worker's state.

Forking the running worker itself would copy its locks and sockets in an unknown state.

`TemplateLink` is the worker's side, and `Forker` runs in the template. To start a child:

1. The worker sends the template two sockets: the child's *pipe*, which will carry its jobs, and a *channel*.
2. The template forks, and sends the child's process ID on the channel.
3. The worker sends the function to run on the channel. The child reads it, and closes its copy of the channel.
4. When the child exits, the template sends the exit code on the channel.

Every child inherits a rotating log handler's file and deadline. Once that file is full or due, each child would rotate
again, and so delete a backup. `follow_rotations` makes the handler switch to the current file instead.
"""

import atexit
import gc
import logging
import os
import signal
import socket
import stat
import sys
import threading
import traceback
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from logging.handlers import BufferingHandler, RotatingFileHandler, TimedRotatingFileHandler
from multiprocessing.connection import Connection, Pipe, wait
from typing import NoReturn, Self

from orbit_sdk.worker.internals import python
from orbit_sdk.worker.internals.checking import require
from orbit_sdk.worker.internals.python import FORK_NAMES, run_fork_handlers
from orbit_sdk.worker.reporting.observers import errors_printed
from orbit_sdk.worker.running.system.forks import detach_on_fork, detach_private_descriptors, stop_signals_blocked

FORK_SECONDS_MAX = 60.0
EXIT_SECONDS = 5.0  # how long `close` waits for the template before killing it
Target = Callable[[Connection], bool]  # What a child runs. It must be picklable, and returns whether its worker stops.


class TemplateLink:
    def __init__(self, requests: socket.socket) -> None:
        requests.setblocking(True)  # The program may have set a default timeout.
        detach_on_fork(requests)
        self._requests = requests

    def start(self, target: Target, pipe: Connection) -> ForkedProcess:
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
        channel.send((LateState.of_this_process(), target))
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
    """A template that is forked from the worker, unlike that of `spawned_template.py`. Raises OSError or ConfigError.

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
    follow_rotations()
    _flush_output()
    gc.collect()
    gc.freeze()  # A collection writes to every object that it visits, which would copy the shared pages.


class ForkedProcess:
    """The worker's handle on a child. Its exit code stays unknown if the template has died."""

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
    """Forks a child for each request, and reports its exit. `signals_to` is the process ID that gets its SIGTERM."""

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
        disown_resources()
        exit_handlers = ExitHandlers(_exit, keeps_inherited=self._keeps_exit_handlers)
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
            with suppress(OSError, ValueError):
                stream.flush()


@dataclass(frozen=True)
class LateState:
    """What the worker sets after its template has started: the mark, and Orbit's environment variables."""

    environ: dict[str, str]
    mark: tuple[int, int]

    @classmethod
    def of_this_process(cls) -> Self:
        import resource  # Windows lacks it.

        environ = {name: value for name, value in os.environ.copy().items() if name.lstrip("_").startswith("ORBIT_")}
        return cls(environ, resource.getrlimit(resource.RLIMIT_RSS))

    def apply(self) -> None:
        import resource

        os.environ.update(self.environ)
        resource.setrlimit(resource.RLIMIT_RSS, self.mark)


def unshareable_resource(*, apart_from: int) -> str | None:
    """Describe something of this process that would not work in forked children, or return None. Needs Linux.

    A child has none of the threads, and shares each subprocess, connection and file position with its siblings. The
    standard streams and the descriptor `apart_from` are ignored.
    """
    if len(os.listdir("/proc/self/task")) > 1:
        return "a thread"
    with suppress(ChildProcessError):  # It has no children.
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        return "a subprocess"
    for name in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):  # This was the descriptor of the listing itself.
            target = os.readlink(f"/proc/self/fd/{name}")
            if int(name) not in (0, 1, 2, apart_from) and not _is_shareable(int(name)):
                return target
    return None


def _is_shareable(descriptor: int) -> bool:
    """Return False for a connection, and for a regular file unless it is open for appending."""
    import fcntl  # Windows lacks it.

    mode = os.fstat(descriptor).st_mode
    if stat.S_ISSOCK(mode):
        endpoint = socket.socket(fileno=descriptor)
        is_datagram = endpoint.type == socket.SOCK_DGRAM  # as for syslog and StatsD
        endpoint.detach()
        return is_datagram
    return not stat.S_ISREG(mode) or bool(fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_APPEND)


def disown_resources() -> None:
    """Leave the input, processes, temporary files and buffered log records to the parent."""
    with open(os.devnull, "rb") as null:
        os.dup2(null.fileno(), 0)
    python.forget_children_and_finalizers()
    for handler in python.all_log_handlers():
        if isinstance(handler, BufferingHandler):
            handler.buffer = []


class ExitHandlers:
    """Decides which `atexit` functions run when a forked child exits.

    Its own functions always run. Inherited ones could remove something that the worker still needs, such as a temporary
    directory, so they run only with `keeps_inherited`, and only if the worker stops too.

    Python cannot list or skip `atexit` functions, but it calls the newest first. So `_after_own_handlers`, which the
    child registers first, runs between the two kinds, and can skip the inherited ones by ending the process.
    """

    def __init__(self, end_process: Callable[[], NoReturn], *, keeps_inherited: bool) -> None:
        self._end_process = end_process
        self._keeps_inherited = keeps_inherited
        self._runs_inherited = False
        if not keeps_inherited:
            python.forget_atexit_handlers()
        atexit.register(self._after_own_handlers)

    def run(self, *, worker_stops: bool) -> None:
        """Do what the interpreter does at its exit. A child must call this, because it ends with `os._exit`."""
        self._runs_inherited = self._keeps_inherited and worker_stops
        python.run_finalizers()
        # These are sent before the threads are joined, because a thread may never end.
        _send_errors_and_spans()
        python.join_threads()
        python.run_atexit_handlers()

    def _after_own_handlers(self) -> None:
        try:
            _send_errors_and_spans()
            _flush_provider("opentelemetry._logs", "get_logger_provider")
            # If the inherited functions run, logging must stay open for them. One of them is `logging.shutdown` itself.
            if not self._runs_inherited:
                with errors_printed("closing the log handlers"):
                    logging.shutdown()
            _flush_provider("opentelemetry.metrics", "get_meter_provider")
        finally:
            if not self._runs_inherited:
                self._end_process()


def _send_errors_and_spans() -> None:
    with errors_printed("sending buffered errors"):
        sentry = sys.modules.get("sentry_sdk")
        if sentry:
            sentry.flush()
    _flush_provider("opentelemetry.trace", "get_tracer_provider")


def _flush_provider(module_name: str, getter: str) -> None:
    with errors_printed(f"sending what {module_name} has buffered"):
        module = sys.modules.get(module_name)
        if not module:
            return
        provider = getattr(module, getter)()
        if hasattr(provider, "force_flush"):
            provider.force_flush()


def follow_rotations() -> None:
    for handler in python.all_log_handlers():
        # Only a handler that appends can reopen its file. In the mode "w", reopening would empty the file.
        if isinstance(handler, RotatingFileHandler | TimedRotatingFileHandler) and "a" in handler.mode:
            handler.addFilter(_Reopener(handler))


class _Reopener:
    """A log filter that passes every record. It first reopens the handler's file if another process has rotated it."""

    def __init__(self, handler: logging.FileHandler) -> None:
        self._handler = handler
        self._first_deadline: int = getattr(handler, "rolloverAt", 0)  # A handler that rotates by size has none.

    def filter(self, record: logging.LogRecord) -> bool:
        self._handler.acquire()
        try:
            self._follow()
        except FileNotFoundError:
            pass  # No process has created the next file yet.
        except OSError, ValueError:
            self._handler.handleError(record)
        finally:
            self._handler.release()
        return True

    def _follow(self) -> None:
        handler = self._handler
        current = os.stat(handler.baseFilename)
        if handler.stream is not None:
            if os.path.samestat(current, os.fstat(handler.stream.fileno())):
                return
            python.reopen_log_file(handler)
        # If the file was last written before the first deadline, that deadline still applies.
        if isinstance(handler, TimedRotatingFileHandler) and current.st_mtime >= self._first_deadline:
            handler.rolloverAt = self._deadline_after(handler, int(current.st_mtime))

    def _deadline_after(self, handler: TimedRotatingFileHandler, written_at: int) -> int:
        """Return the time of the first rotation after the file's last write."""
        if handler.when.startswith(("MIDNIGHT", "W")):
            deadline = handler.computeRollover(written_at)
            # The result must be later than the write, even if the write fell on the very second of a rotation.
            return deadline if deadline > written_at else handler.computeRollover(written_at + 1)
        # Intervals are counted from the first deadline. If each began at the last write, short-lived children would
        # keep postponing the rotation.
        seconds_into_interval = (written_at - self._first_deadline) % max(handler.interval, 1)
        return written_at + handler.interval - seconds_into_interval
