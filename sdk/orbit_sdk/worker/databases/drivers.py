"""Examines a session and its socket, in the same way for all drivers of PostgreSQL and MySQL.

A `descriptor` is None if the socket is closed or unknown.
"""

import os
import select
import socket
import sys
from typing import Any

from orbit_sdk.contract.driver_errors import code_of
from orbit_sdk.contract.watchdog import Watchdog, borrowed_socket
from orbit_sdk.worker.internals.optional import owner_of_descriptor

VENDORS = ("postgresql", "mysql")

# The error codes of a refused write. "25006" is PostgreSQL's SQLSTATE for a read-only transaction. The integers come
# from a MySQL server that is read-only, or that is cut off from its cluster:
#   1290 ER_OPTION_PREVENTS_STATEMENT, 1836 ER_READ_ONLY_MODE, 1792 ER_CANT_EXECUTE_IN_READ_ONLY_TRANSACTION
#   1015 ER_CANT_LOCK, 1036 ER_OPEN_AS_READONLY, 1874 ER_INNODB_READ_ONLY
#   1881 for `innodb_force_recovery`, 3989 for ALTER DATABASE ... READ ONLY
#   1047 ER_UNKNOWN_COM_ERROR, 1181 ER_ERROR_DURING_ROLLBACK, 3100 for a member that is joining or leaving its group
_WRITES_REFUSED = ("25006", 1290, 1836, 1792, 1015, 1036, 1874, 1881, 3989, 1047, 1181, 3100)
_READ_ONLY_SETTINGS = {
    "postgresql": "SHOW transaction_read_only",
    "mysql": "SHOW VARIABLES WHERE Variable_name IN"
    " ('read_only', 'innodb_read_only', 'transaction_read_only', 'tx_read_only')",
}
# libpq gives no SQLSTATE for a failure to connect. "too many c" matches both "clients" and "connections".
_FULL_TEXTS = ("too many c", "connection slots", "no more connections")
_FULL_CODES = (1040, 1203, 1226)

KEEPALIVE_SECONDS = 10  # before the first probe, and between two of them
KEEPALIVE_PROBES = 3

watchdog = Watchdog("orbit-socket-watchdog", seconds=0.5)


def needs_guard(connection: Any) -> bool:
    # Only the backends of Orbit's server have `is_lost`.
    return connection.vendor in VENDORS and not hasattr(connection, "is_lost")


def descriptor_of(session: Any) -> int | None:
    if is_closed(session):
        return None
    owner = owner_of_descriptor(session)
    descriptor: int = owner.fileno() if hasattr(owner, "fileno") else -1
    return descriptor if descriptor >= 0 else None


def is_closed(session: Any) -> bool:
    # PostgreSQL's drivers have the attribute `closed`, and MySQL's have `open`.
    return bool(getattr(session, "closed", False) or not getattr(session, "open", True))


def is_read_only(session: Any, vendor: str) -> bool:
    with session.cursor() as cursor:
        cursor.execute(_READ_ONLY_SETTINGS[vendor])
        return any(row[-1].lower() != "off" for row in cursor.fetchall())


def refuses_writes(error: BaseException) -> bool:
    """Whether the error says that this server takes no writes. Only a new session may reach one that does."""
    return code_of(error) in _WRITES_REFUSED


def has_no_free_connection(error: BaseException) -> bool:
    return code_of(error) in _FULL_CODES or any(text in str(error) for text in _FULL_TEXTS)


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
