"""Records the child processes that this program starts, because Linux does not tell them from adopted orphans.

Neither `subprocess` nor `multiprocessing` has a hook that gives a child's PID, so their constructors are wrapped.
"""

import os
import subprocess
from contextlib import suppress
from functools import cache, wraps
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

from orbit_sdk.internals.python import child_handle_class


class OwnChildren:
    def __init__(self) -> None:
        self._owners: WeakValueDictionary[int, object] = WeakValueDictionary()
        self._record_instances(subprocess.Popen)
        self._record_instances(child_handle_class())
        self._earlier = _all_children()  # Any of them may have an owner.

    def pids(self) -> set[int]:
        """The children whose exit status the program may still ask for."""
        self._earlier = {pid for pid in self._earlier if Path(f"/proc/{pid}").exists()}
        owners = [vars(owner) for reference in self._owners.valuerefs() if (owner := reference()) is not None]
        return self._earlier | {one["pid"] for one in owners if one.get("pid") and one.get("returncode") is None}

    def _record_instances(self, kind: Any) -> None:
        initialize = kind.__init__

        @wraps(initialize)
        def record(owner: object, /, *args: Any, **kwargs: Any) -> None:
            self._owners[id(owner)] = owner
            initialize(owner, *args, **kwargs)

        kind.__init__ = record


@cache
def own_children() -> OwnChildren:
    """The first call starts the recording."""
    return OwnChildren()


def _all_children() -> set[int]:
    threads = Path("/proc/self/task")
    pids: set[int] = set()
    for thread in [*threads.iterdir(), threads / str(os.getpid())]:
        with suppress(FileNotFoundError, ProcessLookupError):  # It has ended, and left its children to the main thread.
            pids.update(map(int, (thread / "children").read_text().split()))
    return pids
