"""Notices code that blocks. Python cannot end its thread, so the process is replaced when there are too many."""

import math
from collections.abc import Callable
from dataclasses import dataclass, field

from orbit_sdk.worker.handling.handlers import RunIn
from orbit_sdk.worker.receiving import OBSERVERS_BLOCKED, ActiveAttempts, Intake
from orbit_sdk.worker.running import stuck
from orbit_sdk.worker.running.lasting_loop import lasting_loop
from orbit_sdk.worker.running.runners import Runners
from orbit_sdk.worker.session.attempts import Attempt, Phase
from orbit_sdk.worker.session.lease_clock import elapsed
from orbit_sdk.worker.session.protocol import WorkerProtocol
from orbit_sdk.worker.stopping.draining import Shutdown

IDLE_WAIT_SECONDS_MAX = 600.0
LONG_TASK_SECONDS = 30.0


@dataclass(eq=False)
class BlockageMonitor:
    _protocol: WorkerProtocol
    _attempts: ActiveAttempts
    _runners: Runners
    _intake: Intake
    _shutdown: Shutdown
    _log_event: Callable[..., None]
    _awake_at: float = field(default_factory=elapsed)

    def check(self, now: float) -> None:
        self._check_observers(now)
        if self._attempts or self._intake.is_loop_blocked:  # An idle worker must still notice the loop's recovery.
            self._check_coroutine_loop(now)
        if self._attempts.stuck.watching:
            self._check_cancelled_handlers(now)

    def report_stall(self) -> None:
        """Log the running handlers if the connection's loop has paused for long enough to miss a renewal."""
        previous_awake_at = self._awake_at
        self._awake_at = elapsed()
        seconds = self._awake_at - previous_awake_at
        if seconds > self._protocol.leases.lease_seconds / 3:
            handlers = self._attempts.running_handlers()
            if handlers:
                self._log_event("stalled", seconds=round(seconds, 1), handlers=handlers)

    def _check_observers(self, now: float) -> None:
        self._attempts.report_known_outcomes(now, drain_ends_at=self._shutdown.drain_ends_at or math.inf)
        self._intake.update_pause()
        hanging_count = self._attempts.lingering.hanging(now)
        too_many_hang = hanging_count > self._protocol.profile.concurrency
        # One hanging observer is enough if it blocks the loop of all coroutine handlers.
        may_block_loop = hanging_count > 0 and self._intake.is_loop_blocked
        if too_many_hang or may_block_loop:
            self._shutdown.replace_process(OBSERVERS_BLOCKED)

    def _check_coroutine_loop(self, now: float) -> None:
        is_blocked = self._runners.coroutines.blocked_seconds(now) > stuck.GRACE_SECONDS / 2
        self._intake.set_loop_blocked(is_blocked)
        if is_blocked:
            for attempt in self._protocol.slots.unreported:
                self._runners.withdraw(attempt)

    def _check_cancelled_handlers(self, now: float) -> None:
        stuck_handlers = self._attempts.stuck
        for attempt in stuck_handlers.newly_stuck(now):
            self._attempts.abandon(attempt)
            self._log_event("stuck", handler=attempt.task["handler"], **attempt.task_ids, stuck=len(stuck_handlers))
        # One outage of another service can leave a stuck handler in every slot, which must not stop the worker.
        if len(stuck_handlers) > self._protocol.profile.concurrency:
            self._shutdown.replace_process(f"{len(stuck_handlers)} handlers did not stop after their attempts ended")
        if stuck_handlers:
            self._check_frozen_loops()
        # A *hopeless* handler runs long after its time limit, while the server keeps its task RUNNING for it.
        hopeless = stuck_handlers.find_hopeless(now)
        if hopeless is not None and self._is_good_time_to_restart(hopeless, now):
            self._shutdown.replace_process(f"{hopeless.task['handler']} still runs long after its time limit")

    def _check_frozen_loops(self) -> None:
        """A new loop would not help, because the program's async clients and locks are bound to the blocked one."""
        attempts = self._attempts
        running = self._running()
        frozen = set()
        reason = None
        if lasting_loop.held_up_seconds() > stuck.GRACE_SECONDS:
            reason = "a task blocks the event loop of other async Django tasks"
            task_ids = lasting_loop.task_ids()
            frozen |= {attempt for attempt in running if attempt.task["task_id"] in task_ids}
        if self._intake.is_loop_blocked and any(attempts.run_in(each) is RunIn.COROUTINE for each in attempts.stuck):
            reason = "a coroutine blocks the event loop of all coroutine handlers"
            frozen |= {attempt for attempt in running if attempts.run_in(attempt) is RunIn.COROUTINE}
        if reason is not None:
            self._shutdown.replace_process(reason)
            if frozen.issuperset(running):
                self._shutdown.give_up_frozen_tasks(reason)

    def _is_good_time_to_restart(self, hopeless: Attempt, now: float) -> bool:
        """Without a replacement, a drain keeps new tasks waiting. So the worker continues until it is idle.

        A busy one may never be. It settles for a time at which no long task runs, or the stuck task would never end.
        """
        running = self._running()
        if self._shutdown.has_replacement or not running:
            return True
        has_long_task = any(now - attempt.started_at > LONG_TASK_SECONDS for attempt in running)
        return now >= stuck.hopeless_at(hopeless) + IDLE_WAIT_SECONDS_MAX and not has_long_task

    def _running(self) -> list[Attempt]:
        return [attempt for attempt in self._protocol.slots if attempt.phase is Phase.RUNNING]
