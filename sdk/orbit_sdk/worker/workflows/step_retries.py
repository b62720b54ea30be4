"""Gives a step its own tries and backoff.

A failed try is recorded, and suspends the task without using one of its attempts. The next attempt tries the step
whenever it starts, so "Run now" needs no special case.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime, timedelta

from orbit_sdk.contract import limits, record_names
from orbit_sdk.encoding.text_forms import format_instant
from orbit_sdk.errors import WaitTimeout
from orbit_sdk.models.tasks import RetryPolicy
from orbit_sdk.states import RetryMode
from orbit_sdk.worker.outcomes import Fail, Retry, Suspended, report_of_exception
from orbit_sdk.worker.workflows import step_codec
from orbit_sdk.worker.workflows.caller import Caller
from orbit_sdk.worker.workflows.journal import Journal
from orbit_sdk.worker.workflows.work import Work

_JITTER_RATIO = 0.2  # It only shortens a backoff, so that a test can advance its clock by the policy's value.


@dataclass(frozen=True, slots=True)
class StepRetry:
    """The rules for retrying one step. `is_default` means that the policy is the task's `step_retry`."""

    ctx: Caller
    policy: RetryPolicy
    is_default: bool
    retry_on: tuple[type[BaseException], ...] | None
    may_run_at: Callable[[datetime], bool]  # whether the task allows another try at that time

    @property
    def tries_max(self) -> int:
        if self.policy.mode == RetryMode.NEVER:
            return 1
        return self.policy.max_attempts or limits.RETRY_ATTEMPTS_DEFAULT

    def applies_to(self, error: BaseException) -> bool:
        is_safe = self.policy.mode == RetryMode.SAFE
        if isinstance(error, Fail):
            return is_safe and error.retryable
        if isinstance(error, WaitTimeout):  # The timeout is recorded, so another try would time out again.
            return False
        if isinstance(error, (Retry, *(self.retry_on or ()))):
            return True
        if isinstance(error, BaseExceptionGroup):
            return all(map(self.applies_to, error.exceptions))
        return is_safe and self.retry_on is None

    def backoff(self, error: Exception, tries: int) -> timedelta:
        if isinstance(error, Retry) and error.after_ms is not None:
            return timedelta(milliseconds=error.after_ms)
        policy_json = self.policy.as_json()
        initial_ms = policy_json.get("initial_backoff_ms", limits.RETRY_INITIAL_BACKOFF_MS_DEFAULT)
        longest_ms = policy_json.get("max_backoff_ms", max(initial_ms, limits.RETRY_MAX_BACKOFF_MS_DEFAULT))
        grown_ms = initial_ms * policy_json.get("multiplier", limits.RETRY_MULTIPLIER_DEFAULT) ** (tries - 1)
        jitter = random.uniform(1 - _JITTER_RATIO, 1)  # noqa: S311 (not a secret)
        return timedelta(milliseconds=min(grown_ms, longest_ms) * jitter)


class Tries:
    """Counts the failed tries of a task's steps in its journal, and keeps this attempt's backoffs."""

    def __init__(self, journal: Journal, now: Callable[[], datetime]) -> None:
        # The errors of steps that get no further try. If the task fails with one, the task is not retried either.
        self.final_errors: list[Exception] = []
        self._journal = journal
        self._now = now
        self._backoffs: list[tuple[datetime, Suspended]] = []

    @property
    def backoff(self) -> Suspended | None:
        """The wait that ends the attempt, if a step waits for its next try. Of several, the longest applies."""
        if not self._backoffs:
            return None
        _, suspended = max(self._backoffs, key=lambda due_at_and_wait: due_at_and_wait[0])
        return suspended

    def is_final(self, error: BaseException) -> bool:
        if any(error is final_error for final_error in self.final_errors):
            return True
        return isinstance(error, BaseExceptionGroup) and any(map(self.is_final, error.exceptions))

    def failed(self, step: str, error: Exception, retry: StepRetry) -> Work:
        """Count a failed try. Raises Suspended if another one follows, and returns if the error is final."""
        record_name, tries = self._current_try(step, retry.ctx.task.task_id)
        due_at = self._now() + retry.backoff(error, tries)
        # A nested step has used up its tries. The default policy must not repeat them by retrying the outer step.
        is_used_up = tries >= retry.tries_max or (retry.is_default and self.is_final(error))
        if is_used_up or not retry.applies_to(error) or not retry.may_run_at(due_at):
            self.final_errors.append(error)
            # LAST_TRY ends the series of tries, so that the count starts over if the step is called again.
            if tries > 1:
                yield from self._journal.record_if_it_fits(record_name, step_codec.LAST_TRY)
            return
        yield from self._journal.record(record_name, None)
        place = f"step {step!r}, try {tries} of {retry.tries_max}"
        retry.ctx.log.warning("%s raised %s", place, type(error).__name__, exc_info=error)
        suspended = Suspended({"until": format_instant(due_at)}, retry_of=_failure(step, place, error))
        self._backoffs.append((due_at, suspended))
        raise suspended

    def _current_try(self, step: str, task_id: str) -> tuple[str, int]:
        """Return the name of this try's record, and the try's number in its series."""
        record_number = 1
        try_number = 1
        while (name := record_names.try_name(task_id, step, record_number)) in self._journal.done:
            record_number += 1
            if self._journal.done[name] == step_codec.LAST_TRY:
                try_number = 1
            else:
                try_number += 1
        return name, try_number


def _failure(step: str, place: str, error: Exception) -> Fail:
    report = report_of_exception(error, asked_to_stop=False, with_traceback=False)
    kind = type(error)
    details = {"step": step, "exception_class": f"{kind.__module__}.{kind.__qualname__}"}
    return Fail(report.code or "ERROR", f"{report.message} ({place})".lstrip(), details=details)
