"""Decides when a supervised worker process must be replaced."""

import os
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass

MIB = 1024 * 1024
# How long a process may drain with free slots before its replacement starts alongside it.
HANDOVER_SECONDS = 2.0


@dataclass
class Recycling:
    """The limits of a supervised process, and its link to the supervisor."""

    max_tasks: int | None
    max_memory_mib: int | None
    request_replacement: Callable[[], None]
    stop_requested: bool = False  # Set by a signal handler, and polled by the worker's event loop.

    def reached_limit(self, started: int, child_pids: Callable[[], Iterable[int]]) -> str | None:
        """Describe the limit that is reached after `started` attempts, if any.

        Memory counts only after the first attempt. Otherwise a limit that is too low would restart idle workers.
        """
        if self.max_tasks is not None and started >= self.max_tasks:
            return f"it has reached --max-tasks {self.max_tasks}"
        if self.max_memory_mib is not None and started:
            used = resident_mib(child_pids())
            if used >= self.max_memory_mib:
                return f"it uses {used} MiB, and --max-memory is {self.max_memory_mib}"
        return None


def resident_mib(child_pids: Iterable[int] = ()) -> int:
    """The resident memory of this process and the given children. Without /proc, the peak of this process alone."""
    if not os.path.exists("/proc/self/statm"):
        import resource  # Windows has neither this module nor a supervisor.

        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return peak // MIB if sys.platform == "darwin" else peak // 1024
    pages = 0
    for pid in ("self", *child_pids):
        with suppress(OSError), open(f"/proc/{pid}/statm", "rb") as statm:  # A child may have just exited.
            pages += int(statm.read().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE") // MIB
