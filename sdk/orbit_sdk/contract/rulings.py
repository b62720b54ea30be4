"""Decides the next state of a RUNNING task when its attempt reports an outcome or its lease expires.

`ruling_of` implements the table in docs/reference/task-states.md.
"""

from dataclasses import dataclass, replace
from enum import Enum, StrEnum

from .retries import RetryPolicy, retry_at
from .states import AttemptState, EventType, RetryMode, TaskState

WORKER_LOST = "WORKER_LOST"
ATTEMPT_TIMEOUT = "ATTEMPT_TIMEOUT"
STEP_UNKNOWN = "STEP_UNKNOWN"
DRAIN_EXPIRED = "DRAIN_EXPIRED"  # the code of a LOST report for an attempt that its worker's orderly stop has ended


class StopReason(Enum):
    """Why the attempt should stop: the rows of the table. If several apply, the first takes precedence."""

    CANCEL = "cancel requested"
    DEADLINE = "deadline passed"
    ATTEMPT_TIMEOUT = "attempt time-out passed"
    NOTHING = "nothing asked"


class Report(StrEnum):
    """What is known of the attempt: the columns of the table, and the outcomes of a worker's `finish`."""

    SUCCEEDED = "SUCCEEDED"
    FAILED = "FAILED"
    CANCELED = "CANCELED"
    UNKNOWN = "UNKNOWN"  # the worker itself cannot know
    WAITING = "WAITING"  # the task releases its slot and is claimed again later
    LEASE_ENDED = "LOST"  # The lease expired, or the worker gave it up because the task's process has ended.


@dataclass(frozen=True)
class Running:
    """`attempts` counts the task's starts, including the current one."""

    retry: RetryPolicy
    attempts: int
    max_attempts: int
    losses: int
    deadline_at: int | None
    attempt_timeout_at: int | None
    cancel_requested: bool
    has_open_step: bool = False
    uncounted: int = 0  # the earlier attempts that used up no retry, such as waits; they do not lengthen the backoff
    is_atomic: bool = False
    has_reconcile: bool = False  # Only an inquiry or an operator may repeat the task, even if its mode is SAFE.
    ends_with_drain: bool = False  # Its worker has stopped it in order to shut down.
    has_made_progress: bool = False  # It completed a step, so a shutdown of its worker uses up no retry.


@dataclass(frozen=True)
class Ruling:
    """The task's next state and what goes with it.

    `invalid` means that the report is not allowed in the task's situation: nothing changes and the attempt continues.
    `retry_at` is set exactly for a retry. `error_code` is Orbit's own reason; None leaves the worker's error as it was
    reported. `losses` is the task's new total.
    """

    state: TaskState
    attempt_state: AttemptState
    event: EventType | None
    losses: int
    error_code: str | None = None
    retry_at: int | None = None
    invalid: bool = False
    is_uncounted: bool = False  # The attempt uses up no retry, so the task's `max_attempts` rises by one.


def stop_reason(running: Running, now_us: int) -> StopReason:
    if running.cancel_requested:
        return StopReason.CANCEL
    if running.deadline_at is not None and running.deadline_at <= now_us:
        return StopReason.DEADLINE
    if running.attempt_timeout_at is not None and running.attempt_timeout_at <= now_us:
        return StopReason.ATTEMPT_TIMEOUT
    return StopReason.NOTHING


def ruling_of(
    running: Running,
    report: Report,
    *,
    now_us: int,
    max_losses: int,
    random_unit: float,
    retryable: bool = True,
    retry_requested: bool = False,
    retry_after_ms: int | None = None,
) -> Ruling:
    """Returns what follows from `report`. The last three arguments apply to a FAILED report.

    A task is not retried after its `max_losses`-th loss. `random_unit` (0 to 1) sets the jitter of the backoff.
    """
    reason = stop_reason(running, now_us)
    if running.is_atomic and report in (Report.UNKNOWN, Report.LEASE_ENDED):
        # An atomic task is safe to repeat, because the next attempt finds the completion record if the work was done.
        # If no attempt follows, the ledger opens an inquiry when it applies this ruling.
        ruling = _lease_ended(running, reason, now_us, max_losses, random_unit)
        return replace(ruling, attempt_state=AttemptState.UNKNOWN) if report is Report.UNKNOWN else ruling
    if report is Report.UNKNOWN:
        return _end(TaskState.UNKNOWN, AttemptState.UNKNOWN, running.losses)
    if running.has_open_step:
        return _with_open_step(running, report, reason)
    if report is Report.WAITING:
        return _waiting(running, reason)
    if report is Report.SUCCEEDED:
        return _end(TaskState.SUCCEEDED, AttemptState.SUCCEEDED, running.losses)
    if report is Report.FAILED:
        at = None
        is_still_wanted = reason in (StopReason.NOTHING, StopReason.ATTEMPT_TIMEOUT)
        if retryable and is_still_wanted:
            at = _next_attempt_at(running, now_us, random_unit, retry_after_ms, is_requested=retry_requested)
        if at is not None:
            return _retry(running, at, now_us, AttemptState.FAILED, running.losses)
        return _end(TaskState.FAILED, AttemptState.FAILED, running.losses)
    if report is Report.CANCELED:
        return _canceled(running, reason, now_us, random_unit)
    # Only LEASE_ENDED remains.
    if running.has_made_progress and _is_orderly_stop(running, reason):
        running = replace(running, max_attempts=running.max_attempts + 1)
        return replace(_lease_ended(running, reason, now_us, max_losses, random_unit), is_uncounted=True)
    return _lease_ended(running, reason, now_us, max_losses, random_unit)


def _waiting(running: Running, reason: StopReason) -> Ruling:
    if reason is StopReason.CANCEL:
        return _end(TaskState.CANCELED, AttemptState.WAITING, running.losses)
    if reason is StopReason.DEADLINE:
        return _end(TaskState.EXPIRED, AttemptState.WAITING, running.losses)
    return Ruling(TaskState.SCHEDULED, AttemptState.WAITING, EventType.WAITING, running.losses)


def _invalid(running: Running) -> Ruling:
    return Ruling(TaskState.RUNNING, AttemptState.RUNNING, None, running.losses, invalid=True)


_ATTEMPT_WITH_OPEN_STEP = {
    Report.FAILED: AttemptState.FAILED,
    Report.CANCELED: AttemptState.CANCELED,
    Report.LEASE_ENDED: AttemptState.LOST,
}


def _with_open_step(running: Running, report: Report, reason: StopReason) -> Ruling:
    """Makes the task UNKNOWN, regardless of its retry mode, because nobody knows if the open step took effect.

    SUCCEEDED and WAITING are invalid while a step is open, and so is CANCELED if the attempt was not asked to stop.
    """
    state = _ATTEMPT_WITH_OPEN_STEP.get(report)
    if state is None or (report is Report.CANCELED and reason is StopReason.NOTHING):
        return _invalid(running)
    is_loss = report is Report.LEASE_ENDED and not _is_orderly_stop(running, reason)
    losses = running.losses + 1 if is_loss else running.losses
    return _end(TaskState.UNKNOWN, state, losses, error_code=STEP_UNKNOWN)


def _canceled(running: Running, reason: StopReason, now_us: int, random_unit: float) -> Ruling:
    if reason is StopReason.NOTHING:
        return _invalid(running)
    if reason is StopReason.CANCEL:
        return _end(TaskState.CANCELED, AttemptState.CANCELED, running.losses)
    if reason is StopReason.DEADLINE:
        return _end(TaskState.EXPIRED, AttemptState.CANCELED, running.losses)
    at = _next_attempt_at(running, now_us, random_unit, retry_after_ms=None)
    if at is not None:
        return _retry(running, at, now_us, AttemptState.CANCELED, running.losses, error_code=ATTEMPT_TIMEOUT)
    return _end(TaskState.FAILED, AttemptState.CANCELED, running.losses, error_code=ATTEMPT_TIMEOUT)


def _lease_ended(running: Running, reason: StopReason, now_us: int, max_losses: int, random_unit: float) -> Ruling:
    is_orderly = _is_orderly_stop(running, reason)
    losses = running.losses if is_orderly else running.losses + 1
    is_safe_to_repeat = running.retry.mode == RetryMode.SAFE or running.is_atomic
    if running.has_reconcile or not is_safe_to_repeat:
        cause = ATTEMPT_TIMEOUT if reason is StopReason.ATTEMPT_TIMEOUT else None
        return _end(TaskState.UNKNOWN, AttemptState.LOST, losses, error_code=cause)
    if reason is StopReason.CANCEL:
        return _end(TaskState.CANCELED, AttemptState.LOST, losses)
    if reason is StopReason.DEADLINE:
        return _end(TaskState.EXPIRED, AttemptState.LOST, losses)
    code = ATTEMPT_TIMEOUT if reason is StopReason.ATTEMPT_TIMEOUT else WORKER_LOST
    at = None
    if is_orderly:  # Nothing has failed, so the retry needs no backoff.
        at = _next_attempt_at(running, now_us, random_unit, retry_after_ms=0)
    elif losses < max_losses:
        at = _next_attempt_at(running, now_us, random_unit, retry_after_ms=None)
    if at is not None:
        return _retry(running, at, now_us, AttemptState.LOST, losses, error_code=code)
    return _end(TaskState.FAILED, AttemptState.LOST, losses, error_code=code)


def _is_orderly_stop(running: Running, reason: StopReason) -> bool:
    """Whether the attempt ends only because its worker shuts down, which does not count as a loss.

    An attempt that was already running beyond its timeout does count.
    """
    return running.ends_with_drain and reason is not StopReason.ATTEMPT_TIMEOUT


def _next_attempt_at(
    running: Running, now_us: int, random_unit: float, retry_after_ms: int | None, *, is_requested: bool = False
) -> int | None:
    """Returns the time of the retry, or None if the task gets none."""
    mode = running.retry.mode
    may_repeat = mode == RetryMode.SAFE or (mode == RetryMode.ON_REQUEST and is_requested)
    if not may_repeat or running.attempts >= running.max_attempts:
        return None
    return retry_at(
        running.retry,
        attempt_n=max(running.attempts - running.uncounted, 1),
        now_us=now_us,
        deadline_at=running.deadline_at,
        random_unit=random_unit,
        retry_after_ms=retry_after_ms,
    )


def _retry(
    running: Running, at: int, now_us: int, attempt_state: AttemptState, losses: int, *, error_code: str | None = None
) -> Ruling:
    """Schedules a retry at the time `at`.

    A SAFE task with a reconcile function becomes UNKNOWN instead, until its work is found to have had no effect.
    """
    if running.has_reconcile and running.retry.mode == RetryMode.SAFE:
        return _end(TaskState.UNKNOWN, attempt_state, losses, error_code=error_code)
    state = TaskState.SCHEDULED if at > now_us else TaskState.READY
    return Ruling(state, attempt_state, EventType.RETRY_SCHEDULED, losses, error_code=error_code, retry_at=at)


def _end(state: TaskState, attempt_state: AttemptState, losses: int, *, error_code: str | None = None) -> Ruling:
    return Ruling(state, attempt_state, EventType(state.value), losses, error_code=error_code)
