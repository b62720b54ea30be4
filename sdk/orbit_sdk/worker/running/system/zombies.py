"""Collects the exit statuses of orphans that this process adopts as PID 1 or as a subreaper, as an init would.

Waiting for any child would steal the statuses of the program's own, which `subprocess` then reports as 0. Linux gives
orphans to the main thread, so only its children are collected, and only if they are not the program's own.
"""

import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache, wraps
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

from orbit_sdk.internals.python import child_handle_class

POLL_SECONDS = 1.0
_PR_GET_CHILD_SUBREAPER = 37


class OwnChildren:
    """Records the child processes that this program starts, because Linux does not tell them from adopted orphans.

    Neither `subprocess` nor `multiprocessing` has a hook that gives a child's PID, so their constructors are wrapped.
    """

    def __init__(self) -> None:
        self._owners: WeakValueDictionary[int, object] = WeakValueDictionary()
        self._record_instances(subprocess.Popen)
        self._record_instances(child_handle_class())
        self._earlier = _all_children()  # Any of them may have an owner.

    def pids(self) -> set[int]:
        """Return the children whose exit status the program may still ask for."""
        self._earlier = {pid for pid in self._earlier if Path(f"/proc/{pid}").exists()}
        pids = set(self._earlier)
        for reference in self._owners.valuerefs():
            owner = reference()
            if owner is None:
                continue
            attributes = vars(owner)  # Its constructor may not have set them yet.
            if attributes.get("pid") and attributes.get("returncode") is None:
                pids.add(attributes["pid"])
        return pids

    def _record_instances(self, kind: Any) -> None:
        initialize = kind.__init__

        @wraps(initialize)
        def record(owner: object, /, *args: Any, **kwargs: Any) -> None:
            self._owners[id(owner)] = owner
            initialize(owner, *args, **kwargs)

        kind.__init__ = record


@cache
def own_children() -> OwnChildren:
    """Return the process's only `OwnChildren`. The first call starts the recording."""
    return OwnChildren()


def _all_children() -> set[int]:
    threads = Path("/proc/self/task")
    pids: set[int] = set()
    for thread in [*threads.iterdir(), threads / str(os.getpid())]:
        with suppress(FileNotFoundError, ProcessLookupError):  # It has ended, and left its children to the main thread.
            pids.update(map(int, (thread / "children").read_text().split()))
    return pids


@contextmanager
def collecting_zombies() -> Iterator[None]:
    """Collect adopted zombies in a thread during the block. Does nothing in a process that adopts no orphans."""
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
        earlier = zombies
        zombies = {pid for pid in map(int, pids) if _is_zombie(pid)}
        # Code that waits for a child has had a whole round to get its status.
        for pid in (earlier & zombies) - own.pids():
            with suppress(ChildProcessError):
                os.waitpid(pid, os.WNOHANG)


def _is_zombie(pid: int) -> bool:
    try:
        return sys.platform == "linux" and os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
    except ChildProcessError:
        return False
