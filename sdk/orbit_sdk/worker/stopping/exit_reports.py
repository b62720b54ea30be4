"""Lets a worker's process exit despite its leftovers, and then reports the attempts that have outlasted its drain.

Nothing but the end of the process can stop a handler's thread. If an attempt were reported earlier, its retry could run
alongside the handler.

When a command exits, a container or a service manager kills its other processes, including the reporter. So the command
uses `exec` to become the waiter instead. That ends every thread, but the process ID and the command's own server stay
alive until the reports are sent.

Commands also limit an exit that has nothing to report. `abandon_leftovers` sets a fixed time, and `limit_exit_time`
counts from the moment at which the interpreter begins to exit.
"""

import atexit
import json
import multiprocessing
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple, NoReturn

from orbit_sdk.contract.stop_signals import STOP_SIGNALS, ExitTimer
from orbit_sdk.credentials import Credentials
from orbit_sdk.worker.internals.python import before_joining_threads, run_atexit_handlers
from orbit_sdk.worker.reporting.observers import errors_printed
from orbit_sdk.worker.running.system.execs import replace_process
from orbit_sdk.worker.running.system.forks import stop_signals_blocked
from orbit_sdk.worker.running.system.orphans import reaper_arguments
from orbit_sdk.worker.session.lease_clock import elapsed
from orbit_sdk.worker.session.protocol import WorkerProtocol

_REPORTER = Path(__file__).with_name("exit_reporter.py")
_WAITER = Path(__file__).with_name("exit_waiter.py")

EXIT_SECONDS = 5.0  # how long the exit may take, once it has stopped waiting for leftovers
JOIN_SECONDS_MIN = 1.0  # Idle pools need a moment to end.


class OwnNode(NamedTuple):
    """A server that is a child of this process. It stops when `channel` is shut down."""

    pid: int
    channel: socket.socket


class ProcessExit:
    def __init__(self) -> None:
        self.node: OwnNode | None = None
        self._reporters: list[subprocess.Popen[bytes]] = []
        self._is_command = False  # Set by `as_command`. Another program's process must not be replaced.

    @property
    def awaits_reports(self) -> bool:
        """Whether the process will become the waiter, which then stops the server."""
        return self._is_command and bool(self._running_reporters()) and _WAITER.exists()

    def report_afterwards(self, protocol: WorkerProtocol, credentials: Credentials) -> None:
        """Start the reporter for the unfinished attempts. If that fails, their leases expire."""
        messages = protocol.messages_after_exit()
        # A frozen program, as from PyInstaller, has no interpreter with which to start the reporter.
        if not messages or os.name != "posix" or getattr(sys, "frozen", False):
            return
        instructions = {
            "credentials": {"url": credentials.url, "token": credentials.token, "use_proxy": credentials.use_proxy},
            "messages": messages,
            "lease_seconds": protocol.leases.lease_seconds,
            "orphans": reaper_arguments(),  # identifies the subprocesses that tasks have left running
        }
        with errors_printed("starting the process that reports unfinished tasks"):
            self._reporters = [*self._running_reporters(), _start_reporter(json.dumps(instructions))]

    @contextmanager
    def as_command(self, status_of_return: Callable[[], int] = lambda: 0) -> Iterator[None]:
        """Make the exit after the block wait for the reports. `status_of_return` gives the exit status if nothing is
        raised.
        """
        self._is_command = True
        status = 1
        try:
            yield
            status = status_of_return()
        except Exception as error:
            status = getattr(error, "returncode", 1)  # Django's CommandError has one.
            raise
        finally:
            if self.awaits_reports:
                self._wait_at_exit(status)
            else:
                self._is_command = False

    def exit_now(self, status: int) -> NoReturn:
        """Like `os._exit`, but waits for the reports."""
        self._become_waiter(status=status)
        os._exit(status)

    def restart(self, command: Sequence[str]) -> NoReturn:
        flush_stdout()
        self._become_waiter(command=command)
        replace_process(command)

    def _running_reporters(self) -> list[subprocess.Popen[bytes]]:
        return [reporter for reporter in self._reporters if reporter.poll() is None]

    def _wait_at_exit(self, status: int) -> None:
        """Become the waiter at the interpreter's exit, before it joins the threads, which a handler would block."""
        timer = ExitTimer(status, before_exit=lambda: self.exit_now(status))

        def leave() -> None:
            timer.start(EXIT_SECONDS)
            for child in multiprocessing.active_children():
                child.kill()
            run_atexit_handlers()  # They send buffered spans and error reports, and can block.
            flush_stdout()
            self.exit_now(status)

        before_joining_threads(leave)

    def _become_waiter(self, *, status: int = 1, command: Sequence[str] = ()) -> None:
        """Replace this process with the waiter, unless there is nothing to wait for or it cannot be started."""
        if not self.awaits_reports:
            return
        with suppress(OSError):  # The reporter then works without the waiter, for as long as it can.
            node = self.node
            instructions = {
                "reporters": [reporter.pid for reporter in self._reporters],
                "node": None if node is None else [node.pid, node.channel.fileno()],
                "status": status,
                "command": list(command),
            }
            # A repeated signal must not end the waiter. Celery uses SIGQUIT too.
            signal.pthread_sigmask(signal.SIG_BLOCK, [*STOP_SIGNALS, signal.SIGQUIT])
            waiter = [sys.executable, "-I", "-S", str(_WAITER), json.dumps(instructions)]
            replace_process(waiter, kept_socket=None if node is None else node.channel.fileno())


def _start_reporter(instructions: str) -> subprocess.Popen[bytes]:
    read_end, write_end = os.pipe()  # Only the end of this process closes `write_end`, which the reporter waits for.
    try:
        with stop_signals_blocked():  # A service manager sends SIGTERM to every process, and the reporter must live.
            reporter = subprocess.Popen(  # noqa: S603 (our own command)
                [sys.executable, "-P", str(_REPORTER)],
                env={**os.environ, "PYTHONPATH": os.pathsep.join(map(str, sys.path))},
                stdin=read_end,
                stdout=subprocess.DEVNULL,
                start_new_session=True,  # The worker's subprocesses are killed at its exit, except in other sessions.
            )
    finally:
        os.close(read_end)
    with open(write_end, "w", closefd=False) as pipe:
        pipe.write(f"{instructions}\n")
    return reporter


process_exit = ProcessExit()


def abandon_leftovers(*, at: float, status: int) -> None:
    """Let the exit wait for leftovers only until `at`, and then end the process with `status`. Python sets no limit."""
    exiting = threading.Event()
    joined = threading.Event()
    timer = ExitTimer(status)

    def abandon() -> None:
        exiting.wait()
        seconds_left = min(at - elapsed(), threading.TIMEOUT_MAX / 2)  # `at` may be infinite.
        time.sleep(max(JOIN_SECONDS_MIN, seconds_left))
        for child in multiprocessing.active_children():
            child.kill()
        if not joined.wait(JOIN_SECONDS_MIN):  # The thread that manages a process pool ends soon after its processes.
            timer.start(EXIT_SECONDS)
            run_atexit_handlers()  # They send buffered spans and error reports, and can block.
            flush_stdout()
            os._exit(status)

    threading.Thread(target=abandon, name="orbit-exit", daemon=True).start()
    before_joining_threads(exiting.set)
    atexit.register(joined.set)


def limit_exit_time(status: int = 1, *, after: float = 0.0) -> None:
    """Once the interpreter begins to exit, end the process with `status` in `after` + EXIT_SECONDS.

    Python joins the threads of every ThreadPoolExecutor first, and a stuck handler may be using one.
    """
    timer = ExitTimer(status, before_exit=flush_stdout)
    before_joining_threads(lambda: timer.start(after + EXIT_SECONDS))


def flush_stdout() -> None:
    with suppress(OSError, ValueError):
        sys.stdout.flush()
