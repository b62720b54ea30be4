"""Follows each attempt from the start of its handler until that handler and its observers have ended.

Python cannot kill a thread. So if an attempt lingers or its handler is stuck, its slot is reused, and a new thread
replaces the blocked one.
"""

from orbit_sdk.worker.handling.context import Context
from orbit_sdk.worker.handling.handlers import Handler, RunIn
from orbit_sdk.worker.outcomes import Report
from orbit_sdk.worker.receiving.inbox import Inbox
from orbit_sdk.worker.reporting.observers import errors_printed
from orbit_sdk.worker.reporting.pulse import Pulse
from orbit_sdk.worker.running import stuck
from orbit_sdk.worker.running.lingering import LingeringAttempts
from orbit_sdk.worker.running.runners import Runners
from orbit_sdk.worker.session.attempts import Attempt
from orbit_sdk.worker.session.lease_clock import elapsed
from orbit_sdk.worker.session.protocol import WorkerProtocol


class ActiveAttempts:
    def __init__(
        self, protocol: WorkerProtocol, runners: Runners, inbox: Inbox, lingering: LingeringAttempts, pulse: Pulse
    ) -> None:
        self._protocol = protocol
        self._runners = runners
        self._inbox = inbox
        self._pulse = pulse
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
        # The server delays the next run of a Celery task that is not repeatable until its attempt ends, so the handler
        # may continue without its lease.
        attempt.is_awaited = handler.outlives_lease and not context.task.repeatable
        attempt.outlives_lease = attempt.is_awaited and not context.task.exclusive
        self._pulse.begin(attempt.attempt_id, attempt.hard_deadline - elapsed())
        self._runners.submit(attempt, handler, context, busy=self._protocol.slots.running)

    def cancel(self, attempt: Attempt, reason: str) -> None:
        context = self._contexts.get(attempt.attempt_id)
        if context is not None:
            # Orbit repeats a cancel with each renewal and step. That must not interrupt a coroutine that is undoing.
            is_repeat = reason == context.cancel_reason == "REQUESTED"
            context._cancel(reason)
            if not is_repeat:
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
        for attempt, outcome in self.lingering.take_due(now, drain_ends_at):
            was_stuck = self._report(attempt, outcome())
            # `abandon` has already replaced the thread of a stuck handler.
            if not was_stuck and self._run_in[attempt.attempt_id] is not RunIn.COROUTINE:
                with errors_printed("replacing a blocked thread"):
                    self._runners.threads.replace_stuck()

    def abandon(self, attempt: Attempt) -> None:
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
