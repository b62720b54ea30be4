"""Timeouts of the database server and its clients, for locks and for an unresponsive peer.

A power failure, a paused machine or a firewall that drops packets does not close the connection, so without these
timeouts locks would be held forever. `docs/internals/decisions/transactions.md` explains the values.
"""

import math
import socket
import sys
from typing import Final

ROW_LOCK_SECONDS: Final = 5
SQLITE_LOCK_SECONDS: Final = 20

NEXT_STATEMENT_SECONDS: Final = 10  # how long the server waits for a client that holds locks, before rolling back
RESPONSE_TIMEOUT_SECONDS: Final = 12  # how long a client waits for each response, before dropping the connection
PEER_SILENCE_SECONDS: Final = 10  # how long a client's kernel waits for any packet from the server
IDLE_SECONDS: Final = 600  # how long MariaDB keeps an idle connection that holds no locks
STATEMENT_SECONDS_MAX: Final = 86_400  # a change of a table of ten million rows is one statement

assert ROW_LOCK_SECONDS * 2 < RESPONSE_TIMEOUT_SECONDS, "a client must still be listening when its lock wait times out"
assert NEXT_STATEMENT_SECONDS < RESPONSE_TIMEOUT_SECONDS, (
    "a lost transaction must have ended before its outcome is looked up"
)

# The timeouts of each MySQL or MariaDB connection, for the SET statement that it runs first. Only MySQL executes
# `/*!80000 … */`, and only MariaDB executes `/*M! … */`.
# MySQL has no separate timeout for sessions in a transaction, so the short one applies to every idle connection there.
# A thread that has been idle for longer must reconnect.
SESSION: Final = (
    f"net_write_timeout = {NEXT_STATEMENT_SECONDS} /*!80000 , wait_timeout = {NEXT_STATEMENT_SECONDS} */"
    f" /*M! , wait_timeout = {IDLE_SECONDS}, idle_transaction_timeout = {NEXT_STATEMENT_SECONDS} */"
)


def lock_seconds(left: float, *, default: int) -> int:
    """Returns the lesser of `default` and the seconds `left`, but at least 1, because 0 is special to the engines."""
    return max(1, min(default, math.ceil(left)))


def enable_keepalive(descriptor: int) -> None:
    """Makes the kernel close a TCP connection whose peer stops acknowledging, even while it is idle."""
    if sys.platform != "linux":
        return
    sock = socket.socket(fileno=descriptor)  # not a duplicate: the process may have no descriptor left
    try:
        if sock.family != socket.AF_UNIX:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, PEER_SILENCE_SECONDS // 2)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, PEER_SILENCE_SECONDS * 1000)
    finally:
        sock.detach()
