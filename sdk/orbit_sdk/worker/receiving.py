"""Controls which tasks a worker asks for (`Intake`), starts their handlers, and collects their outcomes.

Everything here runs in the event loop that talks to Orbit. Handlers reach it from their threads through the `Inbox`.
Async handlers have another loop. While that is blocked, the worker stops announcing them, so that it gets no such
tasks.

Python cannot kill a thread. So if an attempt lingers or its handler is stuck, its slot is reused, and a new thread
replaces the blocked one.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from typing import Protocol

from orbit_sdk.encoding.jsoncodec import Numbers
from orbit_sdk.worker.connecting import Link
from orbit_sdk.worker.handling.context import Context, OfferedTask, Progress
from orbit_sdk.worker.handling.flows import FLOW_HANDLER, FLOW_VERSION
from orbit_sdk.worker.handling.handlers import Handler, Handlers, RunIn
from orbit_sdk.worker.outcomes import Report
from orbit_sdk.worker.reporting.events import logger
from orbit_sdk.worker.reporting.observers import errors_printed
from orbit_sdk.worker.reporting.pulse import Pulse
from orbit_sdk.worker.running import stuck
from orbit_sdk.worker.running.runners import Runners
from orbit_sdk.worker.running.stuck import LingeringAttempts
from orbit_sdk.worker.session.attempts import Attempt, StepReport
from orbit_sdk.worker.session.lease_clock import LeaseClock, elapsed
from orbit_sdk.worker.session.messages import Profile
from orbit_sdk.worker.session.protocol import WorkerProtocol
from orbit_sdk.worker.workflows.cancellation import Cancellation
from orbit_sdk.worker.workflows.interruption import interrupts_itself
from orbit_sdk.worker.workflows.publishing import ChildPublisher
from orbit_sdk.worker.workflows.steps import Steps

OBSERVERS_BLOCKED = "the log handlers, signal receivers or cleanup of finished tasks are blocked"

QUEUED_LOG_LINES_MAX = 100_000  # Bounds memory when handlers log faster than the loop reads.


class ActiveAttempts:
    def __init__(
        self, protocol: WorkerProtocol, runners: Runners, inbox: Inbox, lingering: LingeringAttempts, pulse: Pulse
    ) -> None:
        self._protocol = protocol
        self._runners = runners
        self._inbox = inbox
        self._pulse = pulse  # tells a supervisor when the attempts will have timed out
        self.lingering = lingering
        self.stuck = stuck.StuckHandlers()
        self._run_in: dict[str, RunIn] = {}  # By attempt id, until the handler and its observers have ended.
        self._contexts: dict[str, Context] = {}  # By attempt id, until the outcome is reported.

    def __len__(self) -> int:
        return len(self._run_in)

    def run_in(self, attempt: Attempt) -> RunIn | None:
        return self._run_in.get(attempt.attempt_id)

    def running_handlers(self) -> list[str]:
        return sorted({context.task.handler for context in self._contexts.values()})

    def start(self, attempt: Attempt, handler: Handler, context: Context) -> None:
        self._contexts[attempt.attempt_id] = context
        self._run_in[attempt.attempt_id] = handler.run_in
        # The handler's flag only permits this. The attempt's own `outlives_lease` also depends on its task.
        attempt.is_awaited = handler.outlives_lease and not context.task.repeatable
        # An exclusive task has a resource, unique or debounce key. It cannot continue without its lease, because
        # another task with that key may start.
        attempt.outlives_lease = attempt.is_awaited and not context.task.exclusive
        self._pulse.begin(attempt.attempt_id, attempt.hard_deadline - elapsed())
        self._runners.submit(attempt, handler, context, busy=self._protocol.slots.running)

    def cancel(self, attempt: Attempt, reason: str) -> None:
        context = self._contexts.get(attempt.attempt_id)
        if context is not None:
            # Orbit repeats a cancel with each renewal and step, which must not interrupt a coroutine's cleanup.
            is_repeat = reason == context.cancel_reason == "REQUESTED"
            context._cancel(reason)
            if not is_repeat and not interrupts_itself(context, reason, has_steps=context._steps is not None):
                self._runners.coroutines.cancel(attempt.attempt_id)
            if self._run_in[attempt.attempt_id] is not RunIn.PROCESS:  # A child process is killed instead.
                self.stuck.watch(attempt)

    def report_ended(self) -> None:
        for attempt, report in self._inbox.take_ended():
            run_in = self._run_in.pop(attempt.attempt_id, None)
            was_lingering = self.lingering.ended(attempt)
            was_stuck = False
            if not was_lingering:  # A lingering attempt's outcome is already reported.
                was_stuck = self._report(attempt, report)
            was_replaced = was_lingering or was_stuck
            # The replaced thread is free again, so the pool has one too many.
            if was_replaced and run_in is not RunIn.COROUTINE:
                self._runners.threads.retire_one()

    def report_known_outcomes(self, now: float, drain_ends_at: float) -> None:
        """Report the outcomes whose observers still run, once they have waited long enough."""
        for attempt, outcome in self.lingering.take_due(now, drain_ends_at):
            was_stuck = self._report(attempt, outcome())
            # `abandon` has already replaced the thread of a stuck handler.
            if not was_stuck and self._run_in[attempt.attempt_id] is not RunIn.COROUTINE:
                with errors_printed("replacing a blocked thread"):
                    self._runners.threads.replace_stuck()

    def abandon(self, attempt: Attempt) -> None:
        """Give the slot of a stuck handler to other tasks, and replace its thread."""
        self._protocol.abandon(attempt)
        self._pulse.end(attempt.attempt_id)
        if self._run_in[attempt.attempt_id] is RunIn.THREAD:
            with errors_printed("replacing a stuck thread"):
                self._runners.threads.replace_stuck()

    def _report(self, attempt: Attempt, report: Report | None) -> bool:
        """Pass an outcome to the protocol, and return whether its handler was stuck."""
        self._inbox.forward_progress_of(attempt)
        self._contexts.pop(attempt.attempt_id, None)
        self._pulse.end(attempt.attempt_id)
        was_stuck = self.stuck.ended(attempt)
        if was_stuck:
            self._protocol.report_late(attempt, report)
        else:
            self._protocol.report(attempt, report)
        return was_stuck


class Intake:
    """Decides whether the worker asks for tasks, and for which handlers."""

    def __init__(
        self,
        protocol: WorkerProtocol,
        link: Link,
        handlers: Handlers,
        lingering: LingeringAttempts,
        log_event: Callable[..., None],
    ) -> None:
        self._protocol = protocol
        self._link = link
        self._handlers = handlers
        self._lingering = lingering
        self._log_event = log_event
        self._profile = protocol.profile  # Includes the handlers that are not announced at the moment.
        self._is_pause_requested = False
        self.is_loop_blocked = False  # whether the loop of the async handlers is blocked

    def pause(self, paused: bool) -> None:
        if paused != self._is_pause_requested:
            self._is_pause_requested = paused
            self.update_pause()
            if paused:
                self._log_event("paused", running=self._protocol.slots.running)
            else:
                self._log_event("resumed")
            self._link.send_soon()

    def update_pause(self) -> None:
        """Pause if the program asks, or too many attempts linger: each keeps a thread and perhaps a connection."""
        paused = self._is_pause_requested or len(self._lingering) > self._profile.concurrency
        if paused != self._protocol.paused:
            self._protocol.pause(paused)
            if paused and not self._is_pause_requested:
                self._log_event("observers_blocked", reason=OBSERVERS_BLOCKED)

    def announce(self, profile: Profile) -> None:
        # Only `hello` carries the queues and handlers, so the worker reconnects.
        self._profile = profile
        if self.is_loop_blocked:
            blocked = {
                (handler.name, handler.version) for handler in self._handlers if handler.run_in is RunIn.COROUTINE
            }
            others = [handler for handler in profile.handlers if handler not in blocked]
            # A `hello` needs at least one handler, and every worker has the one that runs flows.
            profile = replace(profile, handlers=others or [(FLOW_HANDLER, FLOW_VERSION)])
        self._protocol.profile = profile
        self._link.reconnect()

    def set_loop_blocked(self, is_blocked: bool) -> None:
        if is_blocked != self.is_loop_blocked:
            self.is_loop_blocked = is_blocked
            if is_blocked:
                self._log_event("loop_blocked")
            if not self._protocol.draining:
                self.announce(self._profile)


class HandBackRule(Protocol):
    def should_hand_back(self, now: float, *, has_resource_key: bool) -> bool: ...


@dataclass(eq=False)
class ContextFactory:
    _inbox: Inbox
    _publisher: ChildPublisher
    _leases: LeaseClock
    _stopping: HandBackRule
    _numbers: Numbers

    def create(self, attempt: Attempt, handler: Handler) -> Context:
        context = Context(
            attempt_id=attempt.attempt_id,
            fencing_token=attempt.fencing_token,
            task=OfferedTask(attempt.task),
            publisher=self._publisher,
            on_progress=partial(self._inbox.report_progress, attempt),
            on_log=partial(self._inbox.write_log, attempt),
        )
        if handler.steps:
            context._steps = Steps(
                context.task,
                attempt.steps,
                partial(self._inbox.report_step, attempt),
                in_coroutine=handler.run_in is RunIn.COROUTINE,
                now=self._now,
                numbers=self._numbers,
                should_hand_back=partial(self._should_hand_back, context.task, context._cancellation),
            )
        return context

    # -- In the handlers' threads

    def _now(self) -> datetime:
        return datetime.fromtimestamp(self._leases.server_time(elapsed()), UTC)

    def _should_hand_back(self, task: OfferedTask, cancellation: Cancellation) -> bool:
        # A hand-back would end a canceled task for good, although it may still have work to undo.
        if cancellation.reason is not None:
            return False
        return self._stopping.should_hand_back(elapsed(), has_resource_key=task.resource_key is not None)


class Inbox:
    """Passes handlers' reports to the event loop that created it. One call of `on_wake` serves all that are waiting."""

    def __init__(self, protocol: WorkerProtocol, on_wake: Callable[[], None]) -> None:
        self._protocol = protocol
        self._on_wake = on_wake
        self._loop = asyncio.get_running_loop()
        self._ended: deque[tuple[Attempt, Report | None]] = deque()
        self._steps: deque[StepReport] = deque()
        self._progress: dict[Attempt, Progress] = {}
        self._log_lines: deque[tuple[Attempt, str]] = deque(maxlen=QUEUED_LOG_LINES_MAX)
        self._is_wake_up_pending = False

    # -- In any thread

    def end(self, attempt: Attempt, report: Report | None) -> None:
        """Without a `report`, the attempt's lease is left to expire."""
        self._ended.append((attempt, report))
        self.wake()

    def report_step(
        self,
        attempt: Attempt,
        name: str,
        event: str,
        result: str | None,
        wait: str | None = None,
        *,
        is_atomic: bool = False,
    ) -> Future[None]:
        report = StepReport(attempt, name, event, result, wait, is_atomic=is_atomic)
        self._steps.append(report)
        self.wake()
        return report.committed

    def report_progress(self, attempt: Attempt, progress: Progress) -> None:
        self._progress[attempt] = progress
        # Only an attempt's first progress is sent at once. The loop collects later reports periodically.
        if not attempt.had_progress:
            self.wake()

    def write_log(self, attempt: Attempt, text: str) -> None:
        self._log_lines.append((attempt, text))
        self.wake()

    def wake(self) -> None:
        if not self._is_wake_up_pending:
            self._is_wake_up_pending = True
            try:
                self._loop.call_soon_threadsafe(self._woken)
            except RuntimeError:
                # The loop is closed. The worker has already counted this attempt as unfinished.
                with errors_printed("a log handler"):
                    logger.debug("a handler ended after its worker had stopped")

    # -- In the event loop

    def _woken(self) -> None:
        self._is_wake_up_pending = False  # Reset first, so that an item queued from here on wakes the loop again.
        self._on_wake()

    def forward_updates(self) -> None:
        while self._log_lines:
            self._protocol.write_log(*self._log_lines.popleft())
        while self._steps:
            self._protocol.step(self._steps.popleft())
        self.forward_progress()

    def forward_progress(self) -> None:
        for attempt in list(self._progress):
            self.forward_progress_of(attempt)

    def forward_progress_of(self, attempt: Attempt) -> None:
        progress = self._progress.pop(attempt, None)
        if progress is not None:
            self._protocol.progress(attempt, progress)

    def take_ended(self) -> Iterator[tuple[Attempt, Report | None]]:
        while self._ended:
            yield self._ended.popleft()
