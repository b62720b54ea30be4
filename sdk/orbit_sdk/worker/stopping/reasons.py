"""Records why a worker stops, and decides what follows from that. It does no I/O and reads no clock."""

import enum
import math
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from orbit_sdk.worker.running.stuck import WorkerStuck
from orbit_sdk.worker.running.system.memory import proportional_kib, resident_kib

MEASURE_SECONDS = 1.0  # between two exact measurements of memory
# How long a process may drain with free slots before its replacement starts alongside it.
HANDOVER_SECONDS = 2.0


class StopReason(enum.Enum):
    """Several can apply at once."""

    RECYCLING = "recycling"  # The worker drains without a time limit.
    DRAIN_REQUESTED = "drain_requested"  # It drains until the drain timeout.
    STOP_REQUESTED = "stop_requested"  # It drains likewise, but exits at a second request.
    RESTART_NEEDED = "restart_needed"  # It drains likewise, and then raises WorkerStuck.
    CRASHED = "crashed"  # It exits without draining, and raises the error.


_WITH_DEADLINE = frozenset({StopReason.DRAIN_REQUESTED, StopReason.STOP_REQUESTED, StopReason.RESTART_NEEDED})


class Stopping:
    """`stop`, `drain` and `restart` return whether the drain timeout begins."""

    def __init__(self, *, key_holding_seconds: float) -> None:
        self.reasons: frozenset[StopReason] = frozenset()  # Immutable, because handlers' threads read it.
        self.error: BaseException | None = None
        self._key_holding_seconds = key_holding_seconds  # How long into a drain a task with a resource key runs on.
        self._keeps_resource_keys_until = math.inf
        self._handover_at = math.inf

    @property
    def has_deadline(self) -> bool:
        return bool(self.reasons & _WITH_DEADLINE)

    def stop(self, now: float) -> bool:
        return self._drain_for(StopReason.STOP_REQUESTED, now)

    def drain(self, now: float) -> bool:
        return self._drain_for(StopReason.DRAIN_REQUESTED, now)

    def restart(self, explanation: str, now: float) -> bool:
        """A worker with a deadline will exit anyway, so it ignores this."""
        if self.has_deadline:
            return False
        if StopReason.CRASHED not in self.reasons:
            self.error = WorkerStuck(f"the worker needs a restart: {explanation}")
        return self._drain_for(StopReason.RESTART_NEEDED, now)

    def recycle(self, now: float) -> None:
        self.reasons |= {StopReason.RECYCLING}
        self._handover_at = now + HANDOVER_SECONDS

    def crash(self, error: BaseException) -> None:
        self.reasons |= {StopReason.CRASHED}
        self.error = error

    def should_hand_back(self, now: float, *, has_resource_key: bool) -> bool:
        """Whether a task should hand back now, so that the drain timeout does not interrupt it in a step."""
        if not self.has_deadline:
            return False
        return not has_resource_key or now >= self._keeps_resource_keys_until

    def take_replacement_request(self, now: float, *, has_free_slots: bool) -> bool:
        """Return whether to ask the supervisor for a replacement now."""
        # While every slot is busy, a replacement would only exceed the concurrency.
        is_handover_due = now >= self._handover_at and has_free_slots
        is_due = is_handover_due or StopReason.RESTART_NEEDED in self.reasons
        if is_due:
            self._handover_at = math.inf
        return is_due

    def _drain_for(self, reason: StopReason, now: float) -> bool:
        is_first = not self.has_deadline
        if is_first:
            self._keeps_resource_keys_until = now + self._key_holding_seconds
        self.reasons |= {reason}
        return is_first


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
