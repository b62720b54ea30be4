"""Measures the memory of this process and its children."""

import os
import sys
from collections.abc import Iterable
from contextlib import suppress


def resident_kib(child_pids: Iterable[int] = ()) -> int:
    """Return the resident memory of this process and the children. Without /proc, return this process's peak."""
    if sys.platform == "win32":
        return 0
    if not os.path.exists("/proc/self/statm"):
        import resource

        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return peak // 1024 if sys.platform == "darwin" else peak  # macOS reports bytes, and others KiB.
    pages = 0
    for pid in ("self", *child_pids):
        with suppress(OSError), open(f"/proc/{pid}/statm", "rb") as statm:  # A child may have just exited.
            pages += int(statm.read().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE") // 1024


def proportional_kib(child_pids: Iterable[int]) -> int:
    """Like `resident_kib`, but a shared page is divided among its processes, if the kernel reports that."""
    if not os.access("/proc/self/smaps_rollup", os.R_OK):
        return resident_kib(child_pids)
    total = 0
    for pid in ("self", *child_pids):
        with suppress(OSError), open(f"/proc/{pid}/smaps_rollup", "rb") as rollup:  # A child may have just exited.
            total += sum(int(line.split()[1]) for line in rollup if line.startswith(b"Pss:"))
    return total
