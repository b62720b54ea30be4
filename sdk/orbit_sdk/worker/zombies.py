"""Collects the exit statuses of orphans that this process adopts as PID 1 or as a subreaper, as an init would.

Waiting for any child would steal the statuses of the program's own, which `subprocess` then reports as 0. Linux gives
orphans to the main thread, so only its children are collected, and only if they are not the program's own.
"""

import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from orbit_sdk.worker.own_children import OwnChildren, own_children

POLL_SECONDS = 1.0
_PR_GET_CHILD_SUBREAPER = 37


@contextmanager
def collecting_zombies() -> Iterator[None]:
    """Does nothing in a process that adopts no orphans."""
    ended = threading.Event()
    children = Path(f"/proc/self/task/{os.getpid()}/children")
    if children.exists() and (os.getpid() == 1 or _is_subreaper()):
        own = own_children()
        threading.Thread(target=_collect, args=(children, own, ended), name="orbit-zombies", daemon=True).start()
    try:
        yield
    finally:
        ended.set()


def _is_subreaper() -> bool:
    try:
        import ctypes  # not at the top: Python can be built without it
    except ImportError:
        return False
    flag = ctypes.c_int()
    ctypes.CDLL(None).prctl(_PR_GET_CHILD_SUBREAPER, ctypes.byref(flag), 0, 0, 0)
    return bool(flag.value)


def _collect(children: Path, own: OwnChildren, ended: threading.Event) -> None:
    zombies: set[int] = set()
    while not ended.wait(POLL_SECONDS):
        try:
            pids = children.read_text().split()
        except OSError:  # Tasks have used up the file descriptors for now.
            continue
        earlier, zombies = zombies, set(filter(_is_zombie, map(int, pids)))
        # Code that waits for a child has had a whole round to get its status.
        for pid in (earlier & zombies) - own.pids():
            with suppress(ChildProcessError):
                os.waitpid(pid, os.WNOHANG)


def _is_zombie(pid: int) -> bool:
    try:
        return sys.platform == "linux" and os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
    except ChildProcessError:
        return False
