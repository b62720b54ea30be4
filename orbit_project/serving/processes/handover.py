"""The channel between a supervisor and one of its processes: accepted connections go down, signs of life come up.

Down goes one byte with the descriptor of each connection. Up goes, with every tick of the process and with each
connection that it takes, how many it holds and how many it has taken: the first such report says that it is ready,
silence that it hangs. What it has not taken when it ends is given to another process. The end of the stream says that
the other side is gone.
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
    """The process's end of the channel."""

    channel: socket.socket
    _unreported: int = 0

    def take(self, held: int) -> socket.socket | None:
        """The next connection, None if there is none now. Raises EOFError if the supervisor is gone.

        It is reported before anything is read from it: a request that was read in part could not go to another process.
        """
        try:
            read, descriptors, _, _ = socket.recv_fds(self.channel, len(_CONNECTION), 1)
        except BlockingIOError:
            return None
        except ConnectionError:
            read, descriptors = b"", []
        if not read:
            raise EOFError
        self._unreported += 1
        self.report(held + 1)
        return socket.socket(fileno=descriptors[0]) if descriptors else None

    def report(self, held: int) -> None:
        """Skipped while the supervisor does not read; `take` finds out if it is gone."""
        try:
            self.channel.send(_REPORT.pack(held, self._unreported))
        except OSError:
            return
        self._unreported = 0


@dataclass(eq=False)
class Sender:
    """The supervisor's end of the channel."""

    channel: socket.socket
    held: int = 0  # connections, as last reported
    is_ready: bool = False
    looks_in_silence: int = 0
    untaken: deque[socket.socket] = field(default_factory=deque)

    @property
    def load(self) -> int:
        return self.held + len(self.untaken)

    def hand_over(self, connection: socket.socket) -> bool:
        """False if the process takes nothing: it is gone, or has not read for long."""
        try:
            socket.send_fds(self.channel, [_CONNECTION], [connection.fileno()])
        except OSError:
            return False
        self.untaken.append(connection)
        return True

    def read_reports(self) -> bool:
        """Take in the reports of the process; False if it is gone."""
        try:
            read = self.channel.recv(_READ_BYTES)
        except BlockingIOError:
            return True
        except ConnectionError:
            return False
        for held, taken in _REPORT.iter_unpack(read):
            self.held = held
            self.is_ready = True
            self.looks_in_silence = 0
            for _ in range(taken):
                self.untaken.popleft().close()
        return bool(read)

    def close(self) -> list[socket.socket]:
        """The process has ended; the connections that it has not taken."""
        self.read_reports()  # all of them: more do not fit into the channel
        self.channel.close()
        return list(self.untaken)
