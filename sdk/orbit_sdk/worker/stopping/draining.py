"""Ends a worker's run: drains it, enforces the drain timeout, and hands over to a replacement process.

`Stopping` decides, and `Shutdown` acts. `Recycling` has a process's limits and its way to get a replacement, and `Link`
is the connection to the server. The *deadline* ends the drain timeout.
"""

import asyncio
import enum
import math
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from orbit_sdk.worker.connecting import Link
from orbit_sdk.worker.handling.handlers import RunIn
from orbit_sdk.worker.receiving import ActiveAttempts
from orbit_sdk.worker.running.runners import ProcessPools
from orbit_sdk.worker.running.stuck import WorkerStuck
from orbit_sdk.worker.running.system.memory import proportional_kib, resident_kib
from orbit_sdk.worker.session.attempts import Attempt
from orbit_sdk.worker.session.lease_clock import elapsed
from orbit_sdk.worker.session.protocol import WorkerProtocol

INTERRUPT_SECONDS = 3.0  # for reporting the attempts whose processes were killed at the end of a drain
REPORT_POLL_SECONDS = 0.02
OBSERVER_POLL_SECONDS = 0.2

MEASURE_SECONDS = 1.0  # between two exact measurements of memory
# How long a process may drain with free slots before its replacement starts alongside it.
HANDOVER_SECONDS = 2.0
FROZEN_SECONDS_MAX = 30.0  # for a blocked event loop to continue, even if the drain timeout is longer


class Shutdown:
    def __init__(
        self,
        stopping: Stopping,
        protocol: WorkerProtocol,
        link: Link,
        attempts: ActiveAttempts,
        pools: ProcessPools,
        *,
        drain_timeout: float,
        recycling: Recycling | None,
        log_event: Callable[..., None],
    ) -> None:
        self._stopping = stopping
        self._protocol = protocol
        self._link = link
        self._attempts = attempts
        self._pools = pools
        self._drain_timeout = drain_timeout
        self._recycling = recycling  # None unless another process can replace this one.
        self._log_event = log_event
        self._loop = asyncio.get_running_loop()
        self._interrupted: set[Attempt] = set()
        self.drain_ends_at: float | None = None  # None until a drain with a time limit begins.

    # -- Draining

    def stop(self) -> None:
        """Drain and exit. A second call ends the drain at once."""
        is_second_call = StopReason.STOP_REQUESTED in self._stopping.reasons
        if is_second_call:
            self.drain_ends_at = elapsed()
            self._end_drain()
        if self._stopping.stop(elapsed()):
            self._begin_drain()
        self._pass_on_stop()

    def drain(self) -> None:
        """Drain and exit. Unlike `stop`, a second call changes nothing."""
        if self._stopping.drain(elapsed()):
            self._begin_drain()
        self._pass_on_stop()

    def drain_within(self, seconds: float) -> None:
        """Drain and exit, with a deadline that is at most `seconds` away."""
        self.drain()
        self._limit_drain(seconds)
        self._pass_on_stop()

    async def wait_for_observers(self) -> None:
        """Wait until every lingering attempt has ended or hangs, but not beyond the deadline or after a crash."""
        lingering = self._attempts.lingering
        while len(lingering) > lingering.hanging(elapsed()):
            has_drain_ended = elapsed() >= (self.drain_ends_at or math.inf)
            if has_drain_ended or StopReason.CRASHED in self._stopping.reasons:
                return
            await asyncio.sleep(OBSERVER_POLL_SECONDS)

    def unfinished(self) -> set[Attempt]:
        """Return the attempts that the end of the drain interrupted, or whose outcomes are still unreported."""
        return self._interrupted.union(self._protocol.slots.unreported)

    def _pass_on_stop(self) -> None:
        if self._recycling is not None and self.drain_ends_at is not None:
            self._recycling.pass_on_stop(max(0.0, self.drain_ends_at - elapsed()))

    def _begin_drain(self) -> None:
        seconds = self._drain_timeout
        unlimited = {"unlimited": True} if seconds == math.inf else {}
        self._log_event("draining", running=self._protocol.slots.running, drain_timeout=f"{seconds:g}", **unlimited)
        self._protocol.drain()
        self._limit_drain(seconds)
        self._link.exit_if_nothing_to_drain()
        self._link.send_soon()

    def _limit_drain(self, seconds: float) -> None:
        self.drain_ends_at = min(self.drain_ends_at or math.inf, elapsed() + seconds)
        self._loop.call_later(seconds, self._end_drain)

    def _end_drain(self) -> None:
        """Kill the busy child processes, and exit once their attempts are reported.

        Attempts in threads cannot be stopped, so they are left to the reporter.
        """
        in_children = [attempt for attempt in self._protocol.slots if self._attempts.run_in(attempt) is RunIn.PROCESS]
        self._interrupted.update(in_children)
        for pool in self._pools:
            pool.interrupt()
        self._exit_once_reported(elapsed() + INTERRUPT_SECONDS)

    def _exit_once_reported(self, latest: float) -> None:
        if elapsed() >= latest or self._interrupted.isdisjoint(self._protocol.slots):
            self._link.exit()
        else:
            self._loop.call_later(REPORT_POLL_SECONDS, self._exit_once_reported, latest)

    # -- Replacing the process

    @property
    def has_replacement(self) -> bool:
        """Whether another process can take new tasks while this one drains."""
        return self._recycling is not None

    def replace_process(self, reason: str) -> None:
        """Drain without a time limit. Without a supervisor, the run then raises WorkerStuck."""
        is_supervised = self._recycling is not None and self._recycling.is_supervised
        if is_supervised:
            self._recycle(reason)
        elif self._stopping.restart_after_tasks(reason, elapsed()):
            self._log_event("restart_needed", reason=reason)
            self._protocol.drain()

    def give_up_frozen_tasks(self, reason: str) -> None:
        """Limit the drain, because only tasks on a blocked event loop remain. The run then raises WorkerStuck."""
        if self._stopping.restart(reason, elapsed()):
            self._begin_drain()
            self._limit_drain(FROZEN_SECONDS_MAX)

    def follow_supervisor(self, now: float) -> None:
        """Obey a supervisor's request to stop, check the limits, and request a replacement if one is due."""
        if self._recycling is None:
            return
        # The flag stays set. Without the second test, the next call would count as a second `stop`, and exit at once.
        if self._recycling.stop_requested and not self._stopping.has_deadline:
            self.stop()
        self.check_limits()
        is_replacement_due = self._stopping.take_replacement_request(now, has_free_slots=self._protocol.slots.free > 0)
        # A process that was relieved or asked to stop needs no stand-in.
        if is_replacement_due and (self._recycling.is_supervised or self._stopping.will_restart):
            self._recycling.request_replacement()

    def check_limits(self) -> None:
        """Recycle a process that has reached its limit of tasks or memory, or has been relieved."""
        if self._recycling is not None and not self._protocol.draining:
            reason = self._recycling.reached_limit(self._protocol.slots.started, self._pools.pids)
            if reason is not None:
                self._recycle(reason)

    def _recycle(self, reason: str) -> None:
        """Drain without a time limit: nobody waits for this process, and no running task may be lost."""
        if not self._protocol.draining:
            name = self._protocol.profile.worker_name
            running = self._protocol.slots.running
            self._log_event("recycling", name=name, reason=reason, running=running)
            self._protocol.drain()
            self._stopping.recycle(elapsed())


class StopReason(enum.Enum):
    """Several can apply at once."""

    RECYCLING = "recycling"  # The worker drains without a time limit.
    DRAIN_REQUESTED = "drain_requested"  # It drains until the drain timeout.
    STOP_REQUESTED = "stop_requested"  # It drains likewise, but exits at a second request.
    RESTART_NEEDED = "restart_needed"  # It drains likewise, and then raises WorkerStuck.
    CRASHED = "crashed"  # It exits without draining, and raises the error.


_WITH_DEADLINE = frozenset({StopReason.DRAIN_REQUESTED, StopReason.STOP_REQUESTED, StopReason.RESTART_NEEDED})


class Stopping:
    """Records why the worker stops. `stop`, `drain` and `restart` return whether the drain timeout begins."""

    def __init__(self, *, resource_key_seconds: float) -> None:
        self.reasons: frozenset[StopReason] = frozenset()  # Immutable, because handlers' threads read it.
        self.error: BaseException | None = None
        # A hand-back frees a resource key while its task is half done, so such a task first gets this long to finish.
        self._resource_key_seconds = resource_key_seconds
        self._keeps_resource_keys_until = math.inf
        self._handover_at = math.inf

    @property
    def has_deadline(self) -> bool:
        return bool(self.reasons & _WITH_DEADLINE)

    @property
    def will_restart(self) -> bool:
        is_asked_to_stop = bool(self.reasons & {StopReason.DRAIN_REQUESTED, StopReason.STOP_REQUESTED})
        return isinstance(self.error, WorkerStuck) and not is_asked_to_stop

    def stop(self, now: float) -> bool:
        return self._drain_for(StopReason.STOP_REQUESTED, now)

    def drain(self, now: float) -> bool:
        return self._drain_for(StopReason.DRAIN_REQUESTED, now)

    def restart(self, explanation: str, now: float) -> bool:
        """Record that the run must end with WorkerStuck, unless a deadline will end it anyway."""
        if self.has_deadline:
            return False
        if StopReason.CRASHED not in self.reasons:
            self.error = WorkerStuck(f"the worker needs a restart: {explanation}")
        return self._drain_for(StopReason.RESTART_NEEDED, now)

    def restart_after_tasks(self, explanation: str, now: float) -> bool:
        """Like `restart`, but without a deadline. Return False if the run is already ending."""
        if self.reasons:
            return False
        self.error = WorkerStuck(f"the worker needs a restart: {explanation}")
        self.recycle(now)
        return True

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
        """Return whether to ask the supervisor for a replacement now. A recycling's handover is returned only once."""
        # While every slot is busy, a replacement would only exceed the concurrency.
        is_handover_due = now >= self._handover_at and has_free_slots
        is_due = is_handover_due or StopReason.RESTART_NEEDED in self.reasons
        if is_due:
            self._handover_at = math.inf
        return is_due

    def _drain_for(self, reason: StopReason, now: float) -> bool:
        is_first = not self.has_deadline
        if is_first:
            self._keeps_resource_keys_until = now + self._resource_key_seconds
        self.reasons |= {reason}
        return is_first


@dataclass
class Recycling:
    """A process's limits, and its link to its supervisor or its stand-in (see `supervision/restarts.py`)."""

    max_tasks: int | None
    max_memory_mib: int | None
    request_replacement: Callable[[], None]
    pass_on_stop: Callable[[float], None] = lambda seconds: None  # gets the time until the deadline
    is_supervised: bool = True
    is_relieved: bool = False  # Set by another thread, once this stand-in is no longer needed.
    stop_requested: bool = False  # Set by a signal handler, and polled by the worker's event loop.
    _measure_at: float = 0.0

    def reached_limit(self, started: int, child_pids: Callable[[], Iterable[int]]) -> str | None:
        """Name a reached limit. Memory counts only after an attempt, or a low limit would restart idle workers."""
        if self.is_relieved:
            return "the worker that it stood in for has restarted"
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
