"""Keeps a workflow from going on once its attempt must end, and chooses the exception that ends it.

A wait, a hand-back, a step's backoff or its snooze ends the attempt with `Suspended`. A *hand-back* returns the task to
its queue when the worker drains. The task's code may catch these exceptions, or pass them in a `finally` block, so each
later operation raises them again.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from orbit_sdk.models import attempt_scope, workflow_calls
from orbit_sdk.worker.outcomes import (
    STEP_CHANGED,
    Cancelled,
    Fail,
    Snooze,
    Suspended,
    Unknown,
    leaves_of,
    prevailing_snooze,
)
from orbit_sdk.worker.workflows import suspension
from orbit_sdk.worker.workflows.call_records import CallRecords
from orbit_sdk.worker.workflows.cancellation import CancelCheck
from orbit_sdk.worker.workflows.caught_exceptions import CaughtExceptions, ids_behind
from orbit_sdk.worker.workflows.place import Place
from orbit_sdk.worker.workflows.step_retries import Tries
from orbit_sdk.worker.workflows.waits import SignalWaits, Waits
from orbit_sdk.worker.workflows.work import Work


class Ending:
    def __init__(
        self,
        place: Place,
        waits: Waits,
        signals: SignalWaits,
        tries: Tries,
        caught: CaughtExceptions,
        calls: CallRecords,
    ) -> None:
        self._place = place
        self._waits = waits
        self._signals = signals
        self._tries = tries
        self._caught = caught
        self._calls = calls
        self.has_ended = False  # The attempt has its outcome, although a branch may still run.
        self.open_step_error: Unknown | None = None  # what a once step raised when it stayed open
        self.hand_back: Suspended | None = None
        self.snoozes: list[Snooze] = []
        self._change: Fail | None = None  # such as STEP_CHANGED, which ends the attempt even if the task catches it
        self._has_own_wait = False  # A wait has raised its exception in the handler itself, and not in a branch.
        # The code whose threads have begun to wait: its call in a pool, and its step. None stands for the handler's.
        self._starters_of_waits: set[tuple[object, str | None]] = set()

    def raise_if_ending(self) -> None:
        """Raise again if the attempt is ending, for a hand-back, a step's backoff or snooze, or STEP_CHANGED.

        Otherwise a `finally` block or another branch could record a cleanup step although the task has only paused. A
        backoff or a snooze does not interrupt a once step, because that would make the task UNKNOWN.
        """
        if self._change is not None and not self._place.is_in_once_step:
            raise self._change
        if self.hand_back is None and self._caught.has_outdated_copy():
            self.hand_back = self.restart()
        backoff = self._tries.backoff
        if backoff is not None and not self._place.is_in_once_step:
            raise backoff
        if self.hand_back is not None:
            raise self.hand_back
        snooze = self.snooze
        if snooze is not None and not self._place.is_in_once_step:
            raise snooze

    def raise_if_suspended(self, handled: BaseException | None, check: CancelCheck) -> None:
        """Suspend code that unwinds from a wait, or has received its exception. It must run only after the wait."""
        if self._place.is_in_once_step:
            return
        # A TaskGroup cancels its other branches when one waits, and so does the end of the attempt.
        is_stopped_for_wait = isinstance(handled, asyncio.CancelledError) and not check.is_undo
        if self.has_received_wait() or _is_suspension(handled) or is_stopped_for_wait:
            self.raise_wait()

    def has_received_wait(self) -> bool:
        # Nothing shows which thread has read the outcome of another, so the code that may have started it counts.
        scope = attempt_scope.current()
        own_calls = scope.pool_calls[-1:] if self._place.is_in_branch() else (None,)
        may_have_joined_thread = any((call, self._place.owning_step) in self._starters_of_waits for call in own_calls)
        return scope.is_suspended or may_have_joined_thread or _is_suspension(scope.starter_error)

    def raise_wait(self) -> None:
        self.raise_if_ending()
        if self._waits.pending:
            raise self._waits.suspended()

    def guarded(self, work: Work) -> Work:
        """Do an operation's work, and keep the task from going on if it catches a wait or STEP_CHANGED."""
        try:
            return (yield from work)
        except Suspended:
            self._has_own_wait |= not self._place.is_in_branch() and not self.has_received_wait()
            if self._place.is_in_branch() and not self._place.in_coroutine:
                starters = (None, *attempt_scope.current().pool_calls[:-1])
                self._starters_of_waits.update((starter, workflow_calls.step_name()) for starter in starters)
            suspension.mark()
            raise
        except Fail as failure:
            if failure.code == STEP_CHANGED:
                self.stop(failure)
            raise

    @contextmanager
    def wait_before_errors(self) -> Iterator[None]:
        """Suspend code that fails for want of a wait's outcome. As plain Python, it would still be waiting."""
        try:
            yield
        except (Exception, BaseExceptionGroup) as error:
            if not isinstance(error, Exception) and not _awaits_cleanup(error):
                raise
            # The handler's mark may have ended with an inner scope.
            is_waiting = self.has_received_wait() or (self._has_own_wait and not self._place.is_in_branch())
            if is_waiting and not self._place.is_in_once_step and self.open_step_error is None:
                self.raise_wait()
            raise

    def stop(self, change: Fail) -> Fail:
        self._change = self._change or change
        return change

    def restart(self) -> Suspended:
        # `woken_at` is when this attempt became due, so the wait is over and Orbit queues the task at once.
        return self._waits.suspended(until=self._waits.woken_at)

    @property
    def snooze(self) -> Snooze | None:
        """The snooze that ends the attempt, if any steps have snoozed. A queue's hold wins over a key's."""
        if self.open_step_error is not None:
            return None  # A snooze must not hide an unknown outcome.
        return prevailing_snooze(self.snoozes)

    def close(self) -> list[BaseException]:
        """End the attempt, and return the steps' exceptions, whose local variables the worker then frees.

        The caught ones are forgotten. Their frames refer to the context, so they would keep its records in memory.
        """
        self.has_ended = True
        endings = (*self.snoozes, self.open_step_error, self.hand_back, self._tries.backoff, self._change)
        caught = (*self._caught.take_errors(), *self._calls.take_handled_errors(), *self._tries.final_errors)
        return [error for error in (*caught, *endings) if error is not None]

    def require_no_wait(self) -> None:
        """Raise for a handler that has returned, although one of its operations has ended the attempt."""
        self.raise_if_ending()
        if (wait := self.wait_of_branch()) is not None:
            raise self.open_step_error or wait
        if self._waits.pending:
            advice = "catch Exception, not BaseException"
            raise Fail("WAIT_CAUGHT", f"the task caught the exception that suspends it: {advice}")

    def wait_of_branch(self) -> Suspended | None:
        return (
            self._waits.suspended()
            if self._waits.pending and not self._has_own_wait and self.hand_back is None
            else None
        )

    def fail(self, error: BaseException) -> Work:
        """Release the exceptions that led to `error`, which ends the attempt. Return the exception to report."""
        is_failure = isinstance(error, Exception)
        if not is_failure and not isinstance(error, Suspended):
            return error
        if self._change is not None:
            return self._change
        if is_failure and self.open_step_error is None and self._caught.has_outdated_copy():
            error = self.restart()
        try:
            error_ids = ids_behind(error)
            yield from self._calls.release_handlers(lambda handled: id(handled) in error_ids)
        except (Fail, Cancelled) as refusal:
            return refusal
        if isinstance(error, Suspended):
            return (yield from self._suspend(error))
        assert isinstance(error, Exception)  # noqa: S101 (for the type checker)
        diverged_step = self._caught.diverged_step
        if diverged_step is not None:
            return exception_changed(diverged_step, error)
        try:
            yield from self._caught.release(error)
        except (Fail, Cancelled) as refusal:  # The release could not be written: a step limit, or a lost lease.
            return refusal
        return error

    def _suspend(self, suspended: Suspended) -> Work:
        """Choose the exception that ends a suspended attempt. Several branches can each have a reason to wait."""
        try:
            if isinstance(suspended, Snooze) and suspended not in self.snoozes:
                # The task has snoozed outside a step. If a step's exception led to that, the step must run again.
                yield from self._caught.release(suspended)
            if self._tries.final_errors:
                # Record the exception of a step that gets no further try, so that it does not run again.
                yield from self._caught.task_continues()
        except (Fail, Cancelled) as refusal:
            return refusal
        # A snooze comes first: the wait of another branch might wake its step too early, or never. `_signals.refusal`
        # fails a task that waits for more signals than Orbit watches.
        snooze = prevailing_snooze([*self.snoozes, suspended])
        return snooze or self._tries.backoff or self._signals.refusal or suspended


def exception_changed(name: str, error: Exception) -> Fail:
    problem = f"the task raised {type(error).__name__} instead of handling the recorded exception of step {name!r}"
    return Fail(STEP_CHANGED, f"{problem}: keep that exception's class, and read only its JSON attributes")


def _awaits_cleanup(group: BaseExceptionGroup[BaseException]) -> bool:
    """Whether a TaskGroup has failed, but a branch that it has cancelled for that reason waits in its cleanup."""
    waits = [leaf for leaf in leaves_of(group) if not isinstance(leaf, Exception)]
    return all(isinstance(wait, Suspended) for wait in waits) and any(map(_is_in_cancelled_code, waits))


def _is_in_cancelled_code(error: BaseException | None) -> bool:
    """Whether `error` is asyncio's cancel, or was raised while that was being handled."""
    while error is not None and not isinstance(error, asyncio.CancelledError):
        error = error.__context__
    return error is not None


def _is_suspension(error: BaseException | None) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_suspension, error.exceptions))
    return isinstance(error, Suspended)
