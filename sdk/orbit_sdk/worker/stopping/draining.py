"""Ends a worker's run: drains it, enforces the drain timeout, and hands over to a replacement process."""

import asyncio
import math
from collections.abc import Callable

from orbit_sdk.worker.connecting import Link
from orbit_sdk.worker.handling.handlers import RunIn
from orbit_sdk.worker.receiving import ActiveAttempts
from orbit_sdk.worker.running.runners import ProcessPools
from orbit_sdk.worker.session.attempts import Attempt, Phase
from orbit_sdk.worker.session.lease_clock import elapsed
from orbit_sdk.worker.session.protocol import WorkerProtocol
from orbit_sdk.worker.stopping.reasons import Recycling, Stopping, StopReason

INTERRUPT_SECONDS = 3.0  # for reporting the attempts whose processes were killed at the end of a drain
REPORT_POLL_SECONDS = 0.02
OBSERVER_POLL_SECONDS = 0.2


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
        self._recycling = recycling  # None unless this process has a supervisor.
        self._log_event = log_event
        self._loop = asyncio.get_running_loop()
        self._interrupted: set[Attempt] = set()
        self.drain_ends_at: float | None = None  # None until a drain with a time limit begins.

    # -- Draining

    def stop(self) -> None:
        is_second_call = StopReason.STOP_REQUESTED in self._stopping.reasons
        if is_second_call:
            self.drain_ends_at = elapsed()
            self._end_drain()
        if self._stopping.stop(elapsed()):
            self._begin_drain()

    def drain(self) -> None:
        if self._stopping.drain(elapsed()):
            self._begin_drain()

    def drain_within(self, seconds: float) -> None:
        self.drain()
        self._limit_drain(seconds)

    async def wait_for_observers(self) -> None:
        lingering = self._attempts.lingering
        while len(lingering) > lingering.hanging(elapsed()):
            has_drain_ended = elapsed() >= (self.drain_ends_at or math.inf)
            if has_drain_ended or StopReason.CRASHED in self._stopping.reasons:
                return
            await asyncio.sleep(OBSERVER_POLL_SECONDS)

    def unfinished(self) -> set[Attempt]:
        return self._interrupted.union(self._protocol.slots.unreported)

    def _begin_drain(self) -> None:
        seconds = self._drain_timeout
        unlimited = {"unlimited": True} if seconds == math.inf else {}
        self._log_event("draining", running=self._protocol.slots.running, drain_timeout=f"{seconds:g}", **unlimited)
        self._protocol.drain()
        self._limit_drain(seconds)
        self._link.exit_if_nothing_to_drain()
        self._link.wake_writer()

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

    def replace_process(self, reason: str) -> None:
        if self._recycling is None:
            self.drain_for_restart(reason)
        else:
            self._recycle(reason)

    def would_interrupt_long_task(self, now: float) -> bool:
        """Whether `replace_process` would drain with a timeout that a running task has already exceeded."""
        if self._recycling is not None:
            return False
        running = (attempt for attempt in self._protocol.slots if attempt.phase is Phase.RUNNING)
        return any(now - attempt.started_at > self._drain_timeout for attempt in running)

    def drain_for_restart(self, reason: str) -> None:
        if self._stopping.restart(reason, elapsed()):
            self._log_event("restart_needed", reason=reason)
            self._begin_drain()

    def follow_supervisor(self, now: float) -> None:
        if self._recycling is None:
            return
        # The flag stays set. Without the second test, the next call would count as a second `stop`, and exit at once.
        if self._recycling.stop_requested and not self._stopping.has_deadline:
            self.stop()
        self.check_limits()
        is_replacement_due = self._stopping.take_replacement_request(now, has_free_slots=self._protocol.slots.free > 0)
        if is_replacement_due:
            self._recycling.request_replacement()

    def check_limits(self) -> None:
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
