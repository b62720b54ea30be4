"""Keeps a number of worker processes running. Each one is the same command line, started again.

The supervisor holds one end of a socket pair for each child. The child sends `Notice` bytes on it, and drains when it
reads the end of the stream. The system closes the socket of a killed supervisor, so that has the same effect.
"""

import enum
import os
import select
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from orbit_sdk.errors import ConfigError, OrbitError
from orbit_sdk.stop_signals import stop_signals
from orbit_sdk.worker.events import EventLog

SOCKET_VARIABLE = "_ORBIT_SUPERVISOR_SOCKET"
PROCESSES_MAX = 256
POLL_SECONDS = 0.1
RESTART_SECONDS_MIN, RESTART_SECONDS_MAX = 0.5, 30.0
STABLE_SECONDS = 30.0  # The restart delay is reset when a process has run for this long.
CONFIG_ERROR_STATUS = 2


class Notice(bytes, enum.Enum):
    """What a child tells its supervisor."""

    CONFIGURED = b"c"  # Its worker starts. From now on, an exit status may come from a task.
    REPLACE = b"r"  # It is draining, and its replacement need not wait for it.
    REFUSED = b"x"  # Orbit refused its worker, and would refuse a replacement too.


@dataclass(frozen=True)
class ProcessOptions:
    """The values of `--processes`, `--max-tasks` and `--max-memory`. Raises ConfigError."""

    processes: int | None = None
    max_tasks: int | None = None
    max_memory_mib: int | None = None

    def __post_init__(self) -> None:
        if self.processes is not None and not 1 <= self.processes <= PROCESSES_MAX:
            raise ConfigError(f"--processes must be from 1 to {PROCESSES_MAX}")
        for flag, value in (("--max-tasks", self.max_tasks), ("--max-memory", self.max_memory_mib)):
            if value is not None and value < 1:
                raise ConfigError(f"{flag} must be at least 1")
        if self.need_supervisor and sys.platform == "win32":
            raise ConfigError("--processes, --max-tasks and --max-memory are not available on Windows")

    @property
    def need_supervisor(self) -> bool:
        return any(value is not None for value in (self.processes, self.max_tasks, self.max_memory_mib))


class _Child:
    """One worker process."""

    def __init__(self, command: Sequence[str]) -> None:
        self.socket, child_end = socket.socketpair()
        with child_end:
            environ = {**os.environ, SOCKET_VARIABLE: str(child_end.fileno())}
            try:
                self.process = subprocess.Popen(command, env=environ, pass_fds=[child_end.fileno()])  # noqa: S603
            except OSError:
                self.socket.close()
                raise
        self.socket.setblocking(False)
        self.started_at = time.monotonic()
        self.notices: set[Notice] = set()
        self.is_connected = True

    def poll(self) -> int | None:
        """Read new notices, and return the exit status if the process has ended."""
        status = self.process.poll()  # First, so that no notice of an ended process is missed.
        with suppress(BlockingIOError):
            received = self.socket.recv(64)
            self.is_connected = bool(received)
            self.notices.update(Notice(bytes([byte])) for byte in received)
        return status

    def drain(self) -> None:
        with suppress(OSError):  # It has already exited.
            self.socket.shutdown(socket.SHUT_WR)


@dataclass
class _Position:
    """One of the `--processes`. At most one predecessor drains alongside its process, to bound memory use."""

    current: _Child | None = None
    predecessor: _Child | None = None
    start_at: float = 0.0
    restart_seconds: float = RESTART_SECONDS_MIN


@dataclass
class Supervisor:
    """Runs `command` in `processes` child processes."""

    command: Sequence[str]
    processes: int
    log: EventLog
    _positions: list[_Position] = field(default_factory=list)
    _failure: OrbitError | None = None

    def run(self) -> None:
        """Run until SIGTERM or SIGINT, then drain every process. A second signal kills them.

        Raises ConfigError if a process reports one, and OrbitError if one is refused or does not stop cleanly.
        """
        self._positions = [_Position() for _ in range(self.processes)]
        self.log.emit("supervising", processes=self.processes, pid=os.getpid())
        with stop_signals() as signals:
            try:
                while not signals and self._failure is None:
                    for position in self._positions:
                        self._maintain(position)
                    self._wait()
            finally:
                unclean = self._stop_all(signals)
        if self._failure is not None:
            raise self._failure
        if unclean:
            raise OrbitError(f"{unclean} worker processes did not finish draining; their leases will expire")

    @property
    def _children(self) -> list[_Child]:
        return [child for one in self._positions for child in (one.current, one.predecessor) if child is not None]

    def _wait(self) -> None:
        """Sleep until the next poll, or until a child sends a notice or closes its socket."""
        poller = select.poll()
        for child in self._children:
            if child.is_connected:
                poller.register(child.socket, select.POLLIN)
        poller.poll(POLL_SECONDS * 1000)

    def _maintain(self, position: _Position) -> None:
        predecessor = position.predecessor
        if predecessor is not None and (status := predecessor.poll()) is not None:
            predecessor.socket.close()
            position.predecessor = None
            if status != 0:
                self.log.emit("drain_failed", reason=_describe_exit(predecessor, status))
        child = position.current
        if child is None:
            if time.monotonic() >= position.start_at:
                self._start(position)
        elif (status := child.poll()) is not None:
            child.socket.close()
            position.current = None
            self._on_exit(position, child, status)
        elif Notice.REPLACE in child.notices and position.predecessor is None:
            position.current, position.predecessor = None, child

    def _start(self, position: _Position) -> None:
        try:
            position.current = _Child(self.command)
        except OSError as error:  # The system may be out of memory or processes.
            self._restart_later(position, f"a worker process could not be started: {error}")

    def _on_exit(self, position: _Position, child: _Child, status: int) -> None:
        name = f"worker process {child.process.pid}"
        is_configured = Notice.CONFIGURED in child.notices
        is_recycled = is_configured and status == 0
        if is_recycled or time.monotonic() - child.started_at >= STABLE_SECONDS:
            position.restart_seconds = RESTART_SECONDS_MIN
        if Notice.REFUSED in child.notices:
            self._failure = OrbitError(f"Orbit refused {name}; see its error above")
        elif status == CONFIG_ERROR_STATUS and not is_configured:
            self._failure = ConfigError(f"{name} has a configuration error; see its message above")
        elif not is_recycled:
            self._restart_later(position, _describe_exit(child, status))

    def _restart_later(self, position: _Position, reason: str) -> None:
        self.log.emit("process_failed", reason=reason, seconds=f"{position.restart_seconds:g}")
        position.start_at = time.monotonic() + position.restart_seconds
        position.restart_seconds = min(2 * position.restart_seconds, RESTART_SECONDS_MAX)

    def _stop_all(self, signals: list[int]) -> int:
        """Wait until every child has exited, and return how many may have left attempts unfinished."""
        children = self._children
        for child in children:
            child.drain()
        while running := [child for child in children if child.poll() is None]:
            if len(signals) > 1:
                for child in running:
                    child.process.kill()
            self._wait()
        for child in children:
            child.socket.close()
        return sum(Notice.CONFIGURED in child.notices and child.process.returncode != 0 for child in children)


def _describe_exit(child: _Child, status: int) -> str:
    ending = f"was killed by signal {-status}" if status < 0 else f"exited with status {status}"
    return f"worker process {child.process.pid} {ending}"
