"""Collects the zombies that this process adopts as PID 1 or as a subreaper, as an init would.

Waiting for any child would steal the statuses of the children that the program itself has started, and `subprocess`
would report those as 0. Linux gives orphans to the main thread, so only that thread's children are collected, and only
if the program has not started them.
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

from orbit_sdk.worker.internals.python import child_handle_class

POLL_SECONDS = 1.0
_PR_GET_CHILD_SUBREAPER = 37


class OwnChildren:
    """Records the child processes that this program starts, because Linux does not tell them from adopted orphans.

    Neither `subprocess` nor `multiprocessing` has a hook that gives a child's PID, so their constructors are wrapped.
    """

    def __init__(self) -> None:
        # An *owner* is the object, such as a `Popen`, through which the program waits for a child.
        self._owners: WeakValueDictionary[int, object] = WeakValueDictionary()
        self._record_instances(subprocess.Popen)
        self._record_instances(child_handle_class())
        # Any child from before the recording may have an unrecorded owner.
        self._earlier = _all_children()

    def pids(self) -> set[int]:
        self._earlier = {pid for pid in self._earlier if Path(f"/proc/{pid}").exists()}
        pids = set(self._earlier)
        for reference in self._owners.valuerefs():
            owner = reference()
            if owner is None:
                continue
            attributes = vars(owner)  # The owner's constructor may not have set `pid` and `returncode` yet.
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
    return OwnChildren()


def _all_children() -> set[int]:
    threads = Path("/proc/self/task")
    pids: set[int] = set()
    for thread in [*threads.iterdir(), threads / str(os.getpid())]:
        # A thread that ends leaves its children to the main thread, which is therefore read again at the end.
        with suppress(FileNotFoundError, ProcessLookupError):
            pids.update(map(int, (thread / "children").read_text().split()))
    return pids


@contextmanager
def collecting_zombies() -> Iterator[None]:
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
        import ctypes  # Python can be built without it.
    except ImportError:
        return False
    flag = ctypes.c_int()
    ctypes.CDLL(None).prctl(_PR_GET_CHILD_SUBREAPER, ctypes.byref(flag), 0, 0, 0)
    return bool(flag.value)


def _collect(children_file: Path, own: OwnChildren, ended: threading.Event) -> None:
    zombies: set[int] = set()
    while not ended.wait(POLL_SECONDS):
        try:
            pids = children_file.read_text().split()
        except OSError:  # Tasks have used up the file descriptors for now.
            continue
        previous_zombies = zombies
        zombies = {pid for pid in map(int, pids) if _is_zombie(pid)}
        # Only zombies that were seen twice are collected, so that other code has had time to wait for them first.
        for pid in (previous_zombies & zombies) - own.pids():
            with suppress(ChildProcessError):
                os.waitpid(pid, os.WNOHANG)


def _is_zombie(pid: int) -> bool:
    try:
        return sys.platform == "linux" and os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
    except ChildProcessError:
        return False
