"""Decides when a supervised worker process must be replaced."""

import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from orbit_sdk.worker.running.system.memory import proportional_kib, resident_kib

MEASURE_SECONDS = 1.0  # between two counts of shared pages, which take milliseconds for each process
# How long a process may drain with free slots before its replacement starts alongside it.
HANDOVER_SECONDS = 2.0


@dataclass
class Recycling:
    max_tasks: int | None
    max_memory_mib: int | None
    request_replacement: Callable[[], None]
    stop_requested: bool = False  # Set by a signal handler, and polled by the worker's event loop.
    _measure_at: float = 0.0

    def reached_limit(self, started: int, child_pids: Callable[[], Iterable[int]]) -> str | None:
        """Memory counts only after the first attempt. Otherwise a limit that is too low would restart idle workers."""
        if self.max_tasks is not None and started >= self.max_tasks:
            return f"it has reached --max-tasks {self.max_tasks}"
        if self.max_memory_mib is None or not started:
            return None
        children = list(child_pids())
        used_mib = resident_kib(children) // 1024
        if children and used_mib >= self.max_memory_mib:
            # That sum counts a shared page once for each process. The exact measurement is slow, so it is made rarely.
            if time.monotonic() < self._measure_at:
                return None
            self._measure_at = time.monotonic() + MEASURE_SECONDS
            used_mib = proportional_kib(children) // 1024
        if used_mib >= self.max_memory_mib:
            return f"it uses {used_mib} MiB, and --max-memory is {self.max_memory_mib}"
        return None
