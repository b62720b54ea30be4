"""Chooses ports for servers that start later, or that restart on the same port. Standard library only.

A port from `bind(0)` is not safe for that: the kernel can give it to another socket while the server is down.
"""

import errno
import os
import random
import socket
import threading

BLOCK_SIZE = 100
BLOCKS = range(12_000, 32_000, BLOCK_SIZE)  # below the ports that the kernel assigns
_lock = threading.Lock()
_reservations: list[socket.socket] = []
_unused: list[int] = []
os.register_at_fork(after_in_child=_unused.clear)


def free_port() -> int:
    """Return an unused loopback port that no other test gets while this process lives."""
    with _lock:
        while True:
            if not _unused:
                _unused.extend(_reserve_block())
            port = _unused.pop()
            if probe := _bind(port):
                probe.close()
                return port


def _reserve_block() -> range:
    """A block belongs to the process that keeps its first port bound."""
    for first in random.SystemRandom().sample(BLOCKS, len(BLOCKS)):
        if reservation := _bind(first):
            _reservations.append(reservation)
            return range(first + 1, first + BLOCK_SIZE)
    raise OSError(errno.EADDRINUSE, "every block of test ports is reserved")


def _bind(port: int) -> socket.socket | None:
    bound = socket.socket()
    try:
        bound.bind(("127.0.0.1", port))
    except OSError as error:
        bound.close()
        if error.errno != errno.EADDRINUSE:
            raise
        return None
    return bound
