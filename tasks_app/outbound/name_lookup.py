"""Resolves a host name within a deadline.

The system resolver cannot be interrupted, and glibc waits 5 seconds for each name server, twice. Each lookup therefore
runs in its own thread, which is abandoned at the deadline.
"""

import socket
import threading
import time
from concurrent.futures import Future

from tasks_app.limits import NAME_LOOKUPS_MAX

_lookups = threading.BoundedSemaphore(NAME_LOOKUPS_MAX)


def addresses_of(host: str, port: int, *, deadline: float) -> list[str]:
    """Numeric addresses, at least one, in the resolver's order; `deadline` is of the monotonic clock.

    Raises TimeoutError at the deadline, and OSError (`socket.gaierror`) if the name does not resolve.
    """
    try:
        return _resolve(host, port, socket.AI_NUMERICHOST)
    except socket.gaierror:
        pass
    if not _lookups.acquire(timeout=max(0, deadline - time.monotonic())):
        raise TimeoutError("too many DNS lookups are pending")
    found: Future[list[str]] = Future()

    def look_up() -> None:
        try:
            found.set_result(_resolve(host, port))
        except BaseException as error:
            found.set_exception(error)
        finally:
            _lookups.release()

    try:
        threading.Thread(target=look_up, name="orbit-look-up", daemon=True).start()
    except BaseException:
        _lookups.release()
        raise
    return found.result(timeout=max(0, deadline - time.monotonic()))


def _resolve(host: str, port: int, flags: int = 0) -> list[str]:
    # As bytes: for text, the IDNA codec would refuse some names with a UnicodeError instead of an OSError.
    found = socket.getaddrinfo(host.encode("ascii"), port, type=socket.SOCK_STREAM, flags=flags)
    return [str(address[0]) for *_, address in found]
