"""The channel between a supervisor and one of its processes, for accepted connections and heartbeats.

The supervisor sends one byte with the descriptor of each connection. Connections that a process has not taken when it
exits go to another. End of stream means that the other side has exited.
"""

import socket
import struct
from collections import deque
from dataclasses import dataclass, field

_REPORT = struct.Struct("!HH")  # connections held, connections taken since the last report
_CONNECTION = b"c"
_READ_BYTES = 1024 * _REPORT.size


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
