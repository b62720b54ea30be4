"""Runs the processes of `orbit_serve --processes N` behind one port, and restarts those that exit or hang.

Each is a complete node, and drains itself after SIGTERM or the supervisor's death.

A socket pair links the supervisor's `Sender` to each process's `Receiver`. It carries one byte with the descriptor of
each connection, and reports in return. Connections that a process has not taken when it exits go to another. End of
stream means that the other side has exited.
"""

import asyncio
import contextlib
import os
import signal
import socket
import struct
import sys
import tempfile
from asyncio.subprocess import Process
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field

from django.conf import settings
from prometheus_client.multiprocess import mark_process_dead

from orbit_project.serving import telemetry
from orbit_project.serving.server_limits import LISTEN_BACKLOG
from tasks_app.contract.stop_signals import on_stop_signal

ACCEPTS_AT_ONCE = 64
CHECK_SECONDS = 5.0
# A process's silence is counted in checks, not seconds, so that suspending the machine does not get it killed.
MISSED_CHECKS_MAX = 12
STABLE_RUN_SECONDS = 60.0  # A process that has run this long is restarted without a delay.
RESTART_SECONDS_MAX = 30.0

_REPORT = struct.Struct("!HH")  # connections held, connections taken since the last report
_CONNECTION = b"c"
_READ_BYTES = 1024 * _REPORT.size


class Supervisor:
    """`listener` is a bound socket, which starts listening when the first process is ready."""

    def __init__(self, listener: socket.socket, *, arguments: Sequence[str], stop_seconds: float) -> None:
        self._listener = listener
        self._arguments = arguments
        self._stop_seconds = stop_seconds
        self._children: dict[Sender, Process] = {}
        self._waiting: list[socket.socket] = []
        self._has_failed = self._is_accepting = False
        self._stopping = asyncio.Event()

    async def run(self, processes: int) -> bool:
        """Returns False if one of the processes could never start."""
        on_stop_signal(asyncio.get_running_loop(), self._stop)
        self._listener.setblocking(False)
        with self._listener, tempfile.TemporaryDirectory(prefix="orbit-metrics-") as metrics:
            watching = asyncio.create_task(self._watch())
            await asyncio.gather(*(self._supervise(number, metrics) for number in range(1, processes + 1)))
            watching.cancel()
        return not self._has_failed

    async def _supervise(self, number: int, metrics: str) -> None:
        clock = asyncio.get_running_loop().time
        delay = 0.0
        was_ready = False
        while not self._stopping.is_set():
            started_at = clock()
            status, is_ready = await self._run(number, metrics)
            was_ready = was_ready or is_ready
            if self._stopping.is_set():
                return
            if not was_ready:  # a restart would fail in the same way; the error is in the log
                self._has_failed = True
                self._stop()
                return
            delay = restart_delay(delay, ran_seconds=clock() - started_at)
            telemetry.process_ended(number=number, status=status, restart_seconds=delay)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._stopping.wait(), delay)

    async def _run(self, number: int, metrics: str) -> tuple[int, bool]:
        """Returns the process's exit status (errno if it cannot start) and whether it became ready."""
        try:
            sender, process = await self._start(number, metrics)
        except OSError as error:
            return error.errno or 1, False
        self._children[sender] = process
        asyncio.get_running_loop().add_reader(sender.channel, self._reported, sender)
        if self._stopping.is_set():  # The stop came while the process was starting, so `_stop` has missed it.
            _signal(process, signal.SIGTERM)
        status = await process.wait()
        asyncio.get_running_loop().remove_reader(sender.channel)
        del self._children[sender]
        for connection in sender.close():
            self._dispatch(connection)
        # This removes the process's live gauges. The library expects a pid, but `process.py` names the files by number.
        mark_process_dead(number, metrics)
        return status, sender.is_ready

    async def _start(self, number: int, metrics: str) -> tuple[Sender, Process]:
        environ = {
            **os.environ,
            "ORBIT_NODE_ID": f"{settings.ORBIT.node_id}/{number}",
            "PROMETHEUS_MULTIPROC_DIR": metrics,
        }
        if settings.IS_CHECKOUT:  # A checkout is not installed, and the server may run in any directory.
            environ["PYTHONPATH"] = os.pathsep.join(filter(None, [str(settings.BASE_DIR), environ.get("PYTHONPATH")]))
        ours, theirs = socket.socketpair()
        ours.setblocking(False)
        theirs.setblocking(False)
        with theirs:
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", "orbit_project.serving.processes.process", str(number)),
                *("--handover", str(theirs.fileno()), *self._arguments),
                env=environ,
                stdin=asyncio.subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
                process_group=0,  # only the supervisor receives Ctrl-C from the terminal, and forwards it once
            )
        return Sender(ours), process

    def _reported(self, sender: Sender) -> None:
        if not sender.read_reports():
            asyncio.get_running_loop().remove_reader(sender.channel)
        elif not self._is_accepting:
            self._accept_again()

    async def _watch(self) -> None:
        """Kills hung processes. They would keep their connections, and a health check on the port would miss them."""
        while True:
            await asyncio.sleep(CHECK_SECONDS)
            for sender, process in self._children.items():
                if sender.is_ready:
                    sender.checks_since_report += 1
                if sender.checks_since_report > MISSED_CHECKS_MAX:
                    telemetry.process_hangs(pid=process.pid)
                    _signal(process, signal.SIGKILL)

    def _stop(self) -> None:
        """Forwards each request to stop. A second one makes a process skip the rest of its drain."""
        if not self._stopping.is_set():
            self._stopping.set()
            asyncio.get_running_loop().call_later(self._stop_seconds, self._signal_all, signal.SIGKILL)
        self._signal_all(signal.SIGTERM)

    def _signal_all(self, signal_number: signal.Signals) -> None:
        for process in self._children.values():
            _signal(process, signal_number)

    def _accept_again(self) -> None:
        self._listener.listen(LISTEN_BACKLOG)
        self._is_accepting = True
        asyncio.get_running_loop().add_reader(self._listener, self._accept)
        waiting, self._waiting = self._waiting, []
        for connection in waiting:
            self._dispatch(connection)

    def _accept(self) -> None:
        """While no process can take connections, they stay in the listen backlog until one reports."""
        may_continue = self._accept_batch()
        if not may_continue:
            self._is_accepting = False
            asyncio.get_running_loop().remove_reader(self._listener)

    def _accept_batch(self) -> bool:
        for _ in range(ACCEPTS_AT_ONCE):
            try:
                if self._waiting or not any(sender.is_ready for sender in self._children):
                    return False
                self._dispatch(self._listener.accept()[0])
            except BlockingIOError, ConnectionAbortedError:  # The backlog is empty, or the client has left.
                return True
            except OSError as error:
                telemetry.accept_failed(error)
                return False
        return True

    def _dispatch(self, connection: socket.socket) -> None:
        ready = [sender for sender in self._children if sender.is_ready]
        for sender in sorted(ready, key=lambda sender: sender.load):
            if sender.hand_over(connection):
                return
        self._waiting.append(connection)


def restart_delay(previous: float, *, ran_seconds: float) -> float:
    if ran_seconds >= STABLE_RUN_SECONDS:
        return 0.0
    return min(max(1.0, 2 * previous), RESTART_SECONDS_MAX)


def _signal(process: Process, signal_number: signal.Signals) -> None:
    with contextlib.suppress(ProcessLookupError):
        process.send_signal(signal_number)


@dataclass
class Receiver:
    channel: socket.socket
    _unreported: int = 0

    def take(self, held: int) -> socket.socket | None:
        """Raises EOFError if the supervisor has exited.

        A connection is reported before it is read, or an exit could hand a partly read request to another process.
        """
        try:
            data, descriptors, _, _ = socket.recv_fds(self.channel, len(_CONNECTION), 1)
        except BlockingIOError:
            return None
        except ConnectionError:
            data, descriptors = b"", []
        if not data:
            raise EOFError
        self._unreported += 1
        self.report(held + 1)
        return socket.socket(fileno=descriptors[0]) if descriptors else None

    def report(self, held: int) -> None:
        """A failure is ignored, because `take` detects a supervisor that has exited."""
        try:
            self.channel.send(_REPORT.pack(held, self._unreported))
        except OSError:
            return
        self._unreported = 0


@dataclass(eq=False)
class Sender:
    channel: socket.socket
    held: int = 0
    is_ready: bool = False
    checks_since_report: int = 0
    # The supervisor's copies of the connections that it has sent, until the process reports that it has taken them.
    untaken: deque[socket.socket] = field(default_factory=deque)

    @property
    def load(self) -> int:
        return self.held + len(self.untaken)

    def hand_over(self, connection: socket.socket) -> bool:
        """Returns False if the process has exited or has stopped reading."""
        try:
            socket.send_fds(self.channel, [_CONNECTION], [connection.fileno()])
        except OSError:
            return False
        self.untaken.append(connection)
        return True

    def read_reports(self) -> bool:
        try:
            data = self.channel.recv(_READ_BYTES)
        except BlockingIOError:
            return True
        except ConnectionError:
            return False
        for held, taken_count in _REPORT.iter_unpack(data):
            self.held = held
            self.is_ready = True
            self.checks_since_report = 0
            for _ in range(taken_count):
                self.untaken.popleft().close()
        return bool(data)

    def close(self) -> list[socket.socket]:
        # One read gets all remaining reports, because the channel cannot buffer more than `_READ_BYTES` of them.
        self.read_reports()
        self.channel.close()
        return list(self.untaken)
