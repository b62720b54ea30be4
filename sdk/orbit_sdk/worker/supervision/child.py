"""The supervisor's side of the link to one worker process. If the supervisor is killed, the link closes too."""

import enum
import os
import socket
import struct
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress

from orbit_sdk.worker.reporting.pulse import BEAT_SECONDS, Beat

SOCKET_VARIABLE = "_ORBIT_SUPERVISOR_SOCKET"
PULSE_VARIABLE = "_ORBIT_SUPERVISOR_PULSE"
BEAT_FORMAT = struct.Struct("?Idd")  # is_connected, running, lease_seconds, timeout_seconds
SILENT_SECONDS_MIN = 10.0
STARTUP_SECONDS = 600.0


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
