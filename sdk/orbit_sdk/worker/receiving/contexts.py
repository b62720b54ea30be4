"""Builds the `Context` that a handler receives, and connects it to the worker."""

from datetime import UTC, datetime
from functools import partial
from typing import Protocol

from orbit_sdk.encoding.jsoncodec import Numbers
from orbit_sdk.worker.handling.context import Context, OfferedTask
from orbit_sdk.worker.handling.handlers import Handler, RunIn
from orbit_sdk.worker.receiving.inbox import Inbox
from orbit_sdk.worker.session.attempts import Attempt
from orbit_sdk.worker.session.lease_clock import LeaseClock, elapsed
from orbit_sdk.worker.workflows.publishing import ChildPublisher
from orbit_sdk.worker.workflows.steps import Steps


class HandBackRule(Protocol):
    def should_hand_back(self, now: float, *, has_resource_key: bool) -> bool: ...


class ContextFactory:
    def __init__(
        self, inbox: Inbox, publisher: ChildPublisher, leases: LeaseClock, stopping: HandBackRule, numbers: Numbers
    ) -> None:
        self._inbox = inbox
        self._publisher = publisher
        self._leases = leases
        self._stopping = stopping
        self._numbers = numbers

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
                should_hand_back=partial(self._should_hand_back, context),
            )
        return context

    # -- In the handlers' threads

    def _now(self) -> datetime:
        """Return the current time by the server's clock."""
        return datetime.fromtimestamp(self._leases.server_time(elapsed()), UTC)

    def _should_hand_back(self, context: Context) -> bool:
        # Orbit ends a canceled task that reports WAITING, as a hand-back does, although it may have work to undo.
        if context.cancel_reason is not None:
            return False
        return self._stopping.should_hand_back(elapsed(), has_resource_key=context.task.resource_key is not None)
