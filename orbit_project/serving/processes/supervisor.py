"""Runs the processes of `orbit_serve --processes N` behind one port, and restarts those that exit or hang.

Each is a complete node, and drains itself after SIGTERM or the supervisor's death.

The link between a `ServerChild` and that process's `Receiver` carries one byte with the descriptor of each connection,
and reports in return. Connections that a process has not taken when it exits go to another.
"""

import asyncio
import contextlib
import os
import socket
import struct
import subprocess
import sys
import tempfile
import time
from collections import deque
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from django.conf import settings
from prometheus_client.multiprocess import mark_process_dead

from orbit_project.serving import telemetry
from orbit_project.serving.server_limits import LISTEN_BACKLOG
from tasks_app.contract.stop_signals import on_stop_signal
from tasks_app.contract.supervision import Backoff, Child, socket_to_child

ACCEPTS_AT_ONCE = 64
CHECK_SECONDS = 5.0
SILENT_SECONDS_MAX = 60.0

_REPORT = struct.Struct("!HH")  # connections held, connections taken since the last report
_CONNECTION = b"c"
_READ_BYTES = 1024 * _REPORT.size


class Supervisor:
    """`listener` is a bound socket, which starts listening when the first process is ready."""

    def __init__(self, listener: socket.socket, *, arguments: Sequence[str], stop_seconds: float) -> None:
        self._listener = listener
        self._arguments = arguments
        self._stop_seconds = stop_seconds
        self._children: list[ServerChild] = []
        self._waiting: list[socket.socket] = []  # accepted connections that no process could take yet
        self._has_failed = self._is_accepting = False
        self._stopping = asyncio.Event()

    async def run(self, processes: int) -> bool:
        """Supervises until stopped. Returns False if one of the processes could never start."""
        loop = asyncio.get_running_loop()
        loop.set_default_executor(ThreadPoolExecutor(processes))  # Each thread waits for the exit of one process.
        on_stop_signal(loop, self._stop)
        self._listener.setblocking(False)
        with self._listener, tempfile.TemporaryDirectory(prefix="orbit-metrics-") as metrics:
            watching = asyncio.create_task(self._watch())
            await asyncio.gather(*(self._supervise(number, metrics) for number in range(1, processes + 1)))
            watching.cancel()
        return not self._has_failed

    async def _supervise(self, number: int, metrics: str) -> None:
        """Keeps one process running until the stop. `metrics` is the directory where all processes write theirs."""
        backoff = restart_backoff()
        was_ready = False
        while not self._stopping.is_set():
            started_at = time.monotonic()
            status, is_ready = await self._run(number, metrics)
            was_ready = was_ready or is_ready
            if self._stopping.is_set():
                return
            if not was_ready:  # a restart would fail in the same way; the error is in the log
                self._has_failed = True
                self._stop()
                return
            delay = backoff.delay_after(time.monotonic() - started_at)
            telemetry.process_ended(number=number, status=status, restart_seconds=delay)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._stopping.wait(), delay)

    async def _run(self, number: int, metrics: str) -> tuple[int, bool]:
        """Returns the process's exit status (errno if it cannot start) and whether it became ready."""
        try:
            child = ServerChild(number, metrics, self._arguments)
        except OSError as error:
            return error.errno or 1, False
        self._children.append(child)
        with child.link:
            asyncio.get_running_loop().add_reader(child.link, self._reported, child)
            status = await asyncio.to_thread(child.wait)
            asyncio.get_running_loop().remove_reader(child.link)
            # One read gets all remaining reports, because the link cannot buffer more than `_READ_BYTES` of them.
            child.read_reports()
        self._children.remove(child)
        for connection in child.untaken:
            self._dispatch(connection)
        # This removes the process's live gauges. The library expects a pid, but `process.py` names the files by number.
        mark_process_dead(number, metrics)
        return status, child.is_ready

    def _reported(self, child: ServerChild) -> None:
        if not child.read_reports():
            asyncio.get_running_loop().remove_reader(child.link)
        elif not self._is_accepting:
            self._accept_again()

    async def _watch(self) -> None:
        """Kills hung processes. They would keep their connections, and a health check on the port would miss them."""
        while True:
            await asyncio.sleep(CHECK_SECONDS)
            for child in self._ready_children:
                child.count_silence(CHECK_SECONDS)
                if child.silent_seconds > SILENT_SECONDS_MAX:
                    telemetry.process_hangs(pid=child.pid)
                    child.kill()

    @property
    def _ready_children(self) -> list[ServerChild]:
        return [child for child in self._children if child.is_ready]

    def _stop(self) -> None:
        """Forwards each request to stop. A second one makes a process skip the rest of its drain."""
        self._stopping.set()
        for child in self._children:
            child.terminate()
            asyncio.get_running_loop().call_later(self._stop_seconds, child.kill)

    def _accept_again(self) -> None:
        self._listener.listen(LISTEN_BACKLOG)
        self._is_accepting = True
        asyncio.get_running_loop().add_reader(self._listener, self._accept)
        waiting, self._waiting = self._waiting, []
        for connection in waiting:
            self._dispatch(connection)

    def _accept(self) -> None:
        """Accepts connections. While no process can take them, they stay in the listen backlog until one reports."""
        may_continue = self._accept_batch()
        if not may_continue:
            self._is_accepting = False
            asyncio.get_running_loop().remove_reader(self._listener)

    def _accept_batch(self) -> bool:
        """Returns False if accepting must pause until a process reports."""
        for _ in range(ACCEPTS_AT_ONCE):
            try:
                if self._waiting or not self._ready_children:
                    return False
                self._dispatch(self._listener.accept()[0])
            except BlockingIOError, ConnectionAbortedError:  # The backlog is empty, or the client has left.
                return True
            except OSError as error:
                telemetry.accept_failed(error)
                return False
        return True

    def _dispatch(self, connection: socket.socket) -> None:
        """Hands a connection to the least loaded process that takes it, or else keeps it waiting."""
        for child in sorted(self._ready_children, key=lambda child: child.load):
            if child.hand_over(connection):
                return
        self._waiting.append(connection)


def restart_backoff() -> Backoff:
    return Backoff(first_seconds=1.0, restarts_stable_at_once=True)


@dataclass
class Receiver:
    """A process's end of the link. `held` is its number of connections."""

    channel: socket.socket
    _unreported: int = 0

    def take(self, held: int) -> socket.socket | None:
        """Returns the next connection, if any. Raises EOFError if the supervisor has exited.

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
        # The kernel drops the descriptor if this process has reached its limit of open files.
        return socket.socket(fileno=descriptors[0]) if descriptors else None

    def report(self, held: int) -> None:
        """Sends a report. A failure is ignored, because `take` detects a supervisor that has exited."""
        try:
            self.channel.send(_REPORT.pack(held, self._unreported))
        except OSError:
            return
        self._unreported = 0


class ServerChild(Child):
    def __init__(self, number: int, metrics: str, arguments: Sequence[str]) -> None:
        environ = {
            **os.environ,
            "ORBIT_NODE_ID": f"{settings.ORBIT.node_id}/{number}",
            "PROMETHEUS_MULTIPROC_DIR": metrics,
        }
        if settings.IS_CHECKOUT:  # A checkout is not installed, and the server may run in any directory.
            environ["PYTHONPATH"] = os.pathsep.join(filter(None, [str(settings.BASE_DIR), environ.get("PYTHONPATH")]))
        program = [sys.executable, "-m", "orbit_project.serving.processes.process", str(number)]
        with socket_to_child() as (link, descriptor):
            link.setblocking(False)
            os.set_blocking(descriptor, False)
            super().__init__(
                [*program, "--handover", str(descriptor), *arguments],
                link,
                env=environ,
                stdin=subprocess.DEVNULL,
                pass_fds=[descriptor],
                process_group=0,  # only the supervisor receives Ctrl-C from the terminal, and forwards it once
            )
        self.held = 0  # the number of connections in its latest report
        self.is_ready = False
        # The supervisor's copies of the connections that it has sent, until the process reports that it has taken them.
        self.untaken: deque[socket.socket] = deque()

    @property
    def load(self) -> int:
        return self.held + len(self.untaken)

    def hand_over(self, connection: socket.socket) -> bool:
        """Sends a connection to the process. Returns False if that has exited or has stopped reading."""
        try:
            socket.send_fds(self.link, [_CONNECTION], [connection.fileno()])
        except OSError:
            return False
        self.untaken.append(connection)
        return True

    def read_reports(self) -> bool:
        """Applies the reports that have arrived. Returns False once the link is closed."""
        try:
            data = self.link.recv(_READ_BYTES)
        except BlockingIOError:
            return True
        except ConnectionError:
            return False
        for held, taken_count in _REPORT.iter_unpack(data):
            self.held = held
            self.is_ready = True
            self.end_silence()
            for _ in range(taken_count):
                self.untaken.popleft().close()
        return bool(data)
