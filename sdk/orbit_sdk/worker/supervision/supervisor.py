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
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from orbit_sdk.contract.stop_signals import stop_signals
from orbit_sdk.contract.supervision import Backoff, Child, describe_exit, socket_to_child
from orbit_sdk.errors import ConfigError, OrbitError
from orbit_sdk.worker.reporting.events import EventLog
from orbit_sdk.worker.reporting.pulse import BEAT_SECONDS, Beat
from orbit_sdk.worker.running.system.zombies import collecting_zombies
from orbit_sdk.worker.worker import Worker

PROCESSES_MAX = 256
POLL_SECONDS = 0.1
STEADY_SECONDS = 1.0  # between two polls while no process starts or ends
STABLE_SECONDS = 30.0  # The restart delay is reset when a process has run for this long.
CONFIG_ERROR_STATUS = 2

SOCKET_VARIABLE = "_ORBIT_SUPERVISOR_SOCKET"
PULSE_VARIABLE = "_ORBIT_SUPERVISOR_PULSE"
BEAT_FORMAT = struct.Struct("?Idd")  # the fields of a `Beat`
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

    current: WorkerChild | None = None
    predecessors: list[WorkerChild] = field(default_factory=list)
    start_at: float = 0.0
    backoff: Backoff = field(default_factory=lambda: Backoff(stable_seconds=STABLE_SECONDS))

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
    _waker: socket.socket | None = None  # `drain` shuts it down, which ends the wait in `run`.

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
    def _children(self) -> list[WorkerChild]:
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
                poller.register(child.link, select.POLLIN)
        poller.poll(seconds * 1000)

    def _maintain(self, position: _Position) -> None:
        self._poll_predecessors(position)
        child = position.current
        if child is None:
            if time.monotonic() >= position.start_at:
                self._start(position)
            return

        status = child.refresh()
        if status is not None:
            child.close()
            position.current = None
            self._on_exit(position, child, status)
        elif child.is_overdue:
            self._kill_silent(child)
        elif (Notice.REPLACE in child.notices or child.is_silent) and self._may_replace(position):
            if child.is_silent:
                self._report_silence(child, "starting another alongside it")
                child.ask_to_stop()
            position.current = None
            position.predecessors.append(child)

    def _poll_predecessors(self, position: _Position) -> None:
        for predecessor in list(position.predecessors):
            status = predecessor.refresh()
            if status is not None:
                predecessor.close()
                position.predecessors.remove(predecessor)
                if status != 0:
                    self.log.emit("drain_failed", reason=f"{predecessor.name} {describe_exit(status)}")
            elif predecessor.is_overdue:
                self._kill_silent(predecessor)

    def _may_replace(self, position: _Position) -> bool:
        """Whether the predecessors run fewer than `concurrency` tasks, so that long tasks cannot pile up processes."""
        return sum(max(1, child.running) for child in position.predecessors) < self.worker.concurrency

    def _kill_silent(self, child: WorkerChild) -> None:
        if not child.was_killed:
            self._report_silence(child, "killing it")
            child.kill()

    def _report_silence(self, child: WorkerChild, action: str) -> None:
        self.log.emit("process_silent", pid=child.pid, seconds=round(child.silent_seconds), action=action)

    def _start(self, position: _Position) -> None:
        try:
            position.current = WorkerChild(self.command, self.on_beat)
        except OSError as error:  # The system may be out of memory or processes.
            self._restart_later(position, f"a worker process could not be started: {error}", ran_seconds=0)

    def _on_exit(self, position: _Position, child: WorkerChild, status: int) -> None:
        is_configured = Notice.CONFIGURED in child.notices
        if Notice.REFUSED in child.notices:
            self._failure = OrbitError(f"Orbit refused {child.name}; see its error above")
        elif status == CONFIG_ERROR_STATUS and not is_configured:
            self._failure = ConfigError(f"{child.name} has a configuration error; see its message above")
        elif is_configured and status == 0:  # It has reached a limit, and is replaced at once.
            position.backoff.reset()
        else:
            ran_seconds = time.monotonic() - child.started_at
            self._restart_later(position, f"{child.name} {describe_exit(status)}", ran_seconds)

    def _restart_later(self, position: _Position, reason: str, ran_seconds: float) -> None:
        delay = position.backoff.delay_after(ran_seconds)
        self.log.emit("process_failed", reason=reason, seconds=f"{delay:g}")
        position.start_at = time.monotonic() + delay

    def _stop_all(self, signals: list[int]) -> int:
        """Drain all children, and wait for them. Return how many may have left attempts unfinished."""
        children = self._children
        for child in children:
            child.ask_to_stop()
        deadline = time.monotonic() + self.worker.drain_timeout  # A silent child cannot enforce this itself.
        while running := [child for child in children if child.refresh() is None]:
            for child in running:
                if len(signals) > 1:
                    child.kill()
                elif child.is_overdue or (child.is_silent and time.monotonic() >= deadline):
                    self._kill_silent(child)
            self._wait(POLL_SECONDS)
        for child in children:
            child.close()
        # A child that has not sent CONFIGURED has started no worker, and so no attempt.
        return sum(Notice.CONFIGURED in child.notices and child.returncode != 0 for child in children)


class Notice(bytes, enum.Enum):
    CONFIGURED = b"c"  # Its worker starts. A later exit is never taken for a configuration error.
    REPLACE = b"r"  # It is draining, and its replacement need not wait for it.
    REFUSED = b"x"  # Orbit refused its worker, and would refuse a replacement too.


class WorkerChild(Child):
    def __init__(self, command: Sequence[str], on_beat: Callable[[Beat], None]) -> None:
        with socket_to_child() as (link, link_end), socket_to_child(socket.SOCK_DGRAM) as (self.pulse, pulse_end):
            link.setblocking(False)
            self.pulse.setblocking(False)
            environ = os.environ | {SOCKET_VARIABLE: str(link_end), PULSE_VARIABLE: str(pulse_end)}
            super().__init__(command, link, env=environ, pass_fds=[link_end, pulse_end])
        self.name = f"worker process {self.pid}"
        self.notices: set[Notice] = set()
        self.is_connected = True  # Whether its link is open. A beat's `is_connected` concerns the server.
        self.was_killed = False
        self._on_beat = on_beat
        self._beat: Beat | None = None

    def refresh(self) -> int | None:
        """Read its notices and beats, and return its exit status if it has ended."""
        status = self.poll()  # First, so that no notice of an ended process is missed.
        with suppress(BlockingIOError):
            received = self.link.recv(64)
            self.is_connected = bool(received)
            self.notices.update(Notice(bytes([byte])) for byte in received)
        self.count_silence(BEAT_SECONDS)
        with suppress(BlockingIOError, ConnectionError):  # macOS reports the exit of the child as a reset.
            while datagram := self.pulse.recv(BEAT_FORMAT.size):
                self._beat = Beat(*BEAT_FORMAT.unpack(datagram))
                self.end_silence()
                self._on_beat(self._beat)
        return status

    @property
    def running(self) -> int:
        return 0 if self._beat is None else self._beat.running

    @property
    def is_steady(self) -> bool:
        """Whether it is working normally, so that the supervisor can poll less often."""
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

    def kill(self) -> None:
        self.was_killed = True
        super().kill()

    def close(self) -> None:
        self.link.close()
        self.pulse.close()
