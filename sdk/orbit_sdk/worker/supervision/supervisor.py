"""Keeps a number of worker processes running. Each one is the same command line, started again.

The supervisor stops after a configuration error or a refusal, because a replacement would fail too. A child that is
silent or asks to be replaced may still run tasks, so it drains while its replacement starts. It is *overdue*, and is
killed, if it hangs at startup, or stays silent after all its tasks have timed out.
"""

import enum
import os
import select
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field

from orbit_sdk.contract.stop_signals import stop_signals
from orbit_sdk.errors import ConfigError, OrbitError
from orbit_sdk.worker.reporting.events import EventLog
from orbit_sdk.worker.reporting.pulse import BEAT_SECONDS, Beat
from orbit_sdk.worker.running.system.zombies import collecting_zombies
from orbit_sdk.worker.worker import Worker

PROCESSES_MAX = 256
POLL_SECONDS = 0.1
STEADY_SECONDS = 1.0  # between two polls while no process starts or ends
RESTART_SECONDS_MIN = 0.5
RESTART_SECONDS_MAX = 30.0
STABLE_SECONDS = 30.0  # The restart delay is reset when a process has run for this long.
CONFIG_ERROR_STATUS = 2

SOCKET_VARIABLE = "_ORBIT_SUPERVISOR_SOCKET"
PULSE_VARIABLE = "_ORBIT_SUPERVISOR_PULSE"
BEAT_FORMAT = struct.Struct("?Idd")
SILENT_SECONDS_MIN = 10.0
STARTUP_SECONDS = 600.0


@dataclass(frozen=True)
class ProcessOptions:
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


@dataclass
class _Position:
    """One of the `--processes`, with the processes that it has replaced and that are still draining."""

    current: Child | None = None
    predecessors: list[Child] = field(default_factory=list)
    start_at: float = 0.0
    restart_seconds: float = RESTART_SECONDS_MIN  # The delay after the next failure. It doubles each time.

    @property
    def is_steady(self) -> bool:
        return self.current is not None and self.current.is_steady and not self.predecessors


@dataclass
class Supervisor:
    command: Sequence[str]
    processes: int
    log: EventLog
    worker: Worker  # It is not run, but has the same options as the children's workers.
    on_beat: Callable[[Beat], None]
    _is_draining: bool = False
    _positions: list[_Position] = field(default_factory=list)
    _failure: OrbitError | None = None
    _waker: socket.socket | None = None

    def run(self) -> None:
        """Run until SIGTERM, SIGINT or `drain`, then drain every process. A second request kills them.

        Raises ConfigError if a process reports one, and OrbitError if one is refused or does not stop cleanly.
        """
        self._positions = [_Position() for _ in range(self.processes)]
        self.log.emit("supervising", processes=self.processes, pid=os.getpid())
        woken, self._waker = socket.socketpair()
        with woken, self._waker, stop_signals(self.drain) as signals, collecting_zombies():
            try:
                while not self._is_draining and self._failure is None:
                    for position in self._positions:
                        self._maintain(position)
                    if all(position.is_steady for position in self._positions):
                        # The beats of one child are enough to keep the health checks current.
                        self._wait(STEADY_SECONDS, woken, self._children[0].pulse)
                    else:
                        self._wait(POLL_SECONDS, woken)
            finally:
                unclean_exits = self._stop_all(signals)
        if self._failure is not None:
            raise self._failure
        if unclean_exits:
            raise OrbitError(f"{unclean_exits} worker processes did not finish draining")

    def drain(self) -> None:
        """Safe to call from any thread or a signal handler."""
        self._is_draining = True
        if self._waker is not None:
            with suppress(OSError):  # `run` has returned.
                self._waker.shutdown(socket.SHUT_WR)

    @property
    def _children(self) -> list[Child]:
        children = []
        for position in self._positions:
            if position.current is not None:
                children.append(position.current)
            children += position.predecessors
        return children

    def _wait(self, seconds: float, *others: socket.socket) -> None:
        poller = select.poll()
        for other in others:
            poller.register(other, select.POLLIN)
        for child in self._children:
            if child.is_connected:
                poller.register(child.socket, select.POLLIN)
        poller.poll(seconds * 1000)

    def _maintain(self, position: _Position) -> None:
        self._poll_predecessors(position)
        child = position.current
        if child is None:
            if time.monotonic() >= position.start_at:
                self._start(position)
            return

        status = child.poll()
        if status is not None:
            child.close()
            position.current = None
            self._on_exit(position, child, status)
        elif child.is_overdue:
            self._kill_silent(child)
        elif (Notice.REPLACE in child.notices or child.is_silent) and self._may_replace(position):
            if child.is_silent:
                self._report_silence(child, "starting another alongside it")
                child.drain()
            position.current = None
            position.predecessors.append(child)

    def _poll_predecessors(self, position: _Position) -> None:
        for predecessor in list(position.predecessors):
            status = predecessor.poll()
            if status is not None:
                predecessor.close()
                position.predecessors.remove(predecessor)
                if status != 0:
                    self.log.emit("drain_failed", reason=_describe_exit(predecessor, status))
            elif predecessor.is_overdue:
                self._kill_silent(predecessor)

    def _may_replace(self, position: _Position) -> bool:
        """Limit the tasks of draining predecessors to `concurrency`, so that long tasks cannot pile up processes."""
        return sum(max(1, child.running) for child in position.predecessors) < self.worker.concurrency

    def _kill_silent(self, child: Child) -> None:
        if not child.was_killed:
            self._report_silence(child, "killing it")
            child.kill()

    def _report_silence(self, child: Child, action: str) -> None:
        self.log.emit("process_silent", pid=child.process.pid, seconds=round(child.silent_seconds), action=action)

    def _start(self, position: _Position) -> None:
        try:
            position.current = Child(self.command, self.on_beat)
        except OSError as error:  # The system may be out of memory or processes.
            self._restart_later(position, f"a worker process could not be started: {error}")

    def _on_exit(self, position: _Position, child: Child, status: int) -> None:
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
        """Return how many children may have left attempts unfinished."""
        children = self._children
        for child in children:
            child.drain()
        deadline = time.monotonic() + self.worker.drain_timeout  # A silent child cannot enforce this itself.
        while running := [child for child in children if child.poll() is None]:
            for child in running:
                if len(signals) > 1:
                    child.kill()
                elif child.is_overdue or (child.is_silent and time.monotonic() >= deadline):
                    self._kill_silent(child)
            self._wait(POLL_SECONDS)
        for child in children:
            child.close()
        # A child that has not sent CONFIGURED has started no worker, and so no attempt.
        return sum(Notice.CONFIGURED in child.notices and child.process.returncode != 0 for child in children)


def _describe_exit(child: Child, status: int) -> str:
    ending = f"was killed by signal {-status}" if status < 0 else f"exited with status {status}"
    return f"worker process {child.process.pid} {ending}"


class Notice(bytes, enum.Enum):
    CONFIGURED = b"c"  # Its worker starts. A later exit is never taken for a configuration error.
    REPLACE = b"r"  # It is draining, and its replacement need not wait for it.
    REFUSED = b"x"  # Orbit refused its worker, and would refuse a replacement too.


class Child:
    """Creating it starts the process, or raises OSError."""

    def __init__(self, command: Sequence[str], on_beat: Callable[[Beat], None]) -> None:
        with ExitStack() as own_ends, ExitStack() as child_ends:
            descriptors: dict[str, int] = {}

            def connect(variable: str, kind: socket.SocketKind) -> socket.socket:
                own_end, child_end = socket.socketpair(type=kind)
                descriptors[variable] = child_ends.enter_context(child_end).fileno()
                own_end.setblocking(False)
                return own_ends.enter_context(own_end)

            self.socket = connect(SOCKET_VARIABLE, socket.SOCK_STREAM)
            self.pulse = connect(PULSE_VARIABLE, socket.SOCK_DGRAM)
            environ = os.environ | {variable: str(number) for variable, number in descriptors.items()}
            self.process = subprocess.Popen(command, env=environ, pass_fds=list(descriptors.values()))  # noqa: S603
            self._sockets = own_ends.pop_all()
        self.started_at = self._polled_at = time.monotonic()
        self.notices: set[Notice] = set()
        self.is_connected = True  # to the supervisor
        self.was_killed = False
        self.silent_seconds = 0.0  # since its last beat, or else since its start
        self._on_beat = on_beat
        self._beat: Beat | None = None

    def poll(self) -> int | None:
        status = self.process.poll()  # First, so that no notice of an ended process is missed.
        with suppress(BlockingIOError):
            received = self.socket.recv(64)
            self.is_connected = bool(received)
            self.notices.update(Notice(bytes([byte])) for byte in received)
        self._read_beats()
        return status

    def _read_beats(self) -> None:
        now = time.monotonic()
        # A longer gap means that the supervisor was frozen too, as by `docker pause`, which is not the child's silence.
        self.silent_seconds += min(now - self._polled_at, BEAT_SECONDS)
        self._polled_at = now
        with suppress(BlockingIOError, ConnectionError):  # macOS reports the exit of the child as a reset.
            while datagram := self.pulse.recv(BEAT_FORMAT.size):
                self._beat = Beat(*BEAT_FORMAT.unpack(datagram))
                self.silent_seconds = 0.0
                self._on_beat(self._beat)

    @property
    def running(self) -> int:
        return 0 if self._beat is None else self._beat.running

    @property
    def is_steady(self) -> bool:
        is_working = self._beat is not None and self._beat.is_connected and not self.is_silent
        return is_working and self.is_connected and Notice.REPLACE not in self.notices

    @property
    def is_silent(self) -> bool:
        """Whether its event loop has stood still for so long that every lease is lost."""
        return self._beat is not None and self.silent_seconds > max(self._beat.lease_seconds, SILENT_SECONDS_MIN)

    @property
    def is_overdue(self) -> bool:
        if Notice.CONFIGURED not in self.notices:
            return self.silent_seconds > STARTUP_SECONDS
        return self._beat is not None and self.is_silent and self.silent_seconds > self._beat.timeout_seconds

    def drain(self) -> None:
        with suppress(OSError):
            self.socket.shutdown(socket.SHUT_WR)

    def kill(self) -> None:
        self.was_killed = True
        self.process.kill()

    def close(self) -> None:
        self._sockets.close()
