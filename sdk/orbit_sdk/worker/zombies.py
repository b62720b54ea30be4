"""Collects the exit statuses of orphans that this process adopts as PID 1 or as a subreaper, as an init would.

Waiting for any child would steal the statuses of the program's own, which `subprocess` then reports as 0. Linux gives
orphans to the main thread, so only its children are collected, and only if no `Popen` object stands for them.
"""

import gc
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from multiprocessing import popen_fork
from pathlib import Path

POLL_SECONDS = 1.0
_PR_GET_CHILD_SUBREAPER = 37


@contextmanager
def collecting_zombies() -> Iterator[None]:
    """Does nothing in a process that adopts no orphans."""
    ended = threading.Event()
    children = Path(f"/proc/self/task/{os.getpid()}/children")
    if children.exists() and (os.getpid() == 1 or _is_subreaper()):
        threading.Thread(target=_collect, args=(children, ended), name="orbit-zombies", daemon=True).start()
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


def _collect(children: Path, ended: threading.Event) -> None:
    zombies: set[int] = set()
    owned: set[int] = set()
    while not ended.wait(POLL_SECONDS):
        try:
            pids = children.read_text().split()
        except OSError:  # Tasks have used up the file descriptors for now.
            continue
        earlier, zombies = zombies, set(filter(_is_zombie, map(int, pids)))
        owned &= zombies
        # Code that waits for a child has had a whole round to get its status.
        if unclaimed := (earlier & zombies) - owned:
            owned = _owned_pids()
            for pid in unclaimed - owned:
                with suppress(ChildProcessError):
                    os.waitpid(pid, os.WNOHANG)


def _is_zombie(pid: int) -> bool:
    try:
        return sys.platform == "linux" and os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
    except ChildProcessError:
        return False


def _owned_pids() -> set[int]:
    """The children whose status `subprocess` or `multiprocessing` may still ask for."""
    kinds: list[type] = [subprocess.Popen, popen_fork.Popen]
    for kind in kinds:
        kinds.extend(kind.__subclasses__())
    owners = [vars(one) for one in gc.get_referrers(*kinds) if type(one) in kinds]
    return {owner["pid"] for owner in owners if owner.get("pid") and owner.get("returncode") is None}
