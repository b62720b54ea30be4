"""Replaces this process with another program, which must not inherit its connections.

Python opens its own sockets so that an `exec` closes them, but MySQL's and MariaDB's client libraries do not. Such a
connection would keep its transaction and its locks for as long as the new program runs.
"""

import os
import stat
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NoReturn

_STANDARD_STREAMS = (0, 1, 2)  # A service manager may connect these to sockets.


def replace_process(
    command: Sequence[str], *, environ: Mapping[str, str] = os.environ, kept_socket: int | None = None
) -> NoReturn:
    for descriptor in _open_descriptors():
        with suppress(OSError):  # It has been closed since, as the listing's own descriptor has.
            if descriptor not in _STANDARD_STREAMS and stat.S_ISSOCK(os.fstat(descriptor).st_mode):
                os.set_inheritable(descriptor, False)
    if kept_socket is not None:
        os.set_inheritable(kept_socket, True)
    os.execve(command[0], list(command), environ)  # noqa: S606


def _open_descriptors() -> list[int]:
    try:
        return [int(name) for name in os.listdir("/dev/fd")]
    except FileNotFoundError:  # A sandbox may lack this folder. The system hands out the lowest numbers first.
        return list(range(4096))
