"""Detects a silent or closed connection from its socket. A `descriptor` is None if it is closed or unknown."""

import os
import select
import socket
import sys

from orbit_sdk.contract.watchdog import Watchdog, borrowed_socket

KEEPALIVE_SECONDS = 10  # before the first probe, and between two of them
KEEPALIVE_PROBES = 3

watchdog = Watchdog("orbit-socket-watchdog", seconds=0.5)


def enable_keepalive(descriptor: int | None) -> None:
    """Make the kernel close the connection if the server's machine vanishes while a response is awaited."""
    if sys.platform != "linux" or descriptor is None:
        return
    with borrowed_socket(descriptor) as sock:
        if sock.family != socket.AF_UNIX:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_SECONDS)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_SECONDS)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEPALIVE_PROBES)


def close_at_exec(descriptor: int | None) -> None:
    """Keep the programs that tasks start from inheriting the connection, as they would with MySQL's client library."""
    if sys.platform != "win32" and descriptor is not None:
        os.set_inheritable(descriptor, False)


def may_be_closed(descriptor: int | None) -> bool:
    """Whether an idle connection has something to read, which usually means that the server has closed it.

    Also true if that cannot be found out.
    """
    if sys.platform == "win32" or descriptor is None:
        return True
    poller = select.poll()
    poller.register(descriptor, select.POLLIN)
    return bool(poller.poll(0))
