"""What becomes of a RUNNING task: the edges of the pure decision. `test_ending_table.py` has every cell."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tasks_app.contract.retries import NEVER, RetryPolicy
from tasks_app.contract.rulings import (
    ATTEMPT_TIMEOUT,
    WORKER_LOST,
    Report,
    Ruling,
    Running,
    StopReason,
    ruling_of,
    stop_reason,
)
from tasks_app.states import TRANSITIONS, AttemptState, RetryMode, TaskState

NOW = 1_800_000_000_000_000
MAX_LOSSES = 3
SAFE = RetryPolicy.safe(max_attempts=5)


def running(*, retry: RetryPolicy = SAFE, asked: StopReason = StopReason.NOTHING, **values: object) -> Running:
    """The first attempt of five of a task of which `asked` is asked at NOW; both limits lie in the future otherwise."""
    row = Running(
        retry=retry,
        attempts=1,
        max_attempts=retry.max_attempts,
        losses=0,
        deadline_at=NOW if asked is StopReason.DEADLINE else NOW + 3_600_000_000,
        attempt_timeout_at=NOW if asked is StopReason.ATTEMPT_TIMEOUT else NOW + 60_000_000,
        cancel_requested=asked is StopReason.CANCEL,
    )
    return replace(row, **values)


def end(row: Running, report: Report, random_unit: float = 0.5, **retry: object) -> Ruling:
    return ruling_of(row, report, now_us=NOW, max_losses=MAX_LOSSES, random_unit=random_unit, **retry)


@pytest.mark.parametrize(
    ("asked", "state"),
    [
        (StopReason.NOTHING, TaskState.SCHEDULED),
        (StopReason.ATTEMPT_TIMEOUT, TaskState.SCHEDULED),
        (StopReason.CANCEL, TaskState.CANCELED),
        (StopReason.DEADLINE, TaskState.EXPIRED),
    ],
)
def test_a_task_that_waits_may_be_stopped_at_that_moment(asked: StopReason, state: TaskState):
    ending = end(running(asked=asked), Report.WAITING)
    assert (ending.state, ending.attempt_state, ending.retry_at) == (state, AttemptState.WAITING, None)


@pytest.mark.parametrize("asked", list(StopReason))
@pytest.mark.parametrize("retry", [SAFE, NEVER], ids=["SAFE", "NEVER"])
def test_a_lease_that_ends_counts_a_loss_and_a_report_does_not(asked: StopReason, retry: RetryPolicy):
    row = running(retry=retry, asked=asked, losses=1)
    assert end(row, Report.LEASE_ENDED).losses == 2
    assert [end(row, report).losses for report in Report if report is not Report.LEASE_ENDED] == [1] * 5


def test_a_failure_that_is_not_retryable_is_final():
    assert end(running(), Report.FAILED, retryable=False).state is TaskState.FAILED


@pytest.mark.parametrize("asked", [StopReason.NOTHING, StopReason.ATTEMPT_TIMEOUT])
def test_a_failure_of_the_last_attempt_is_final(asked: StopReason):
    assert end(running(asked=asked, attempts=4), Report.FAILED).state is TaskState.SCHEDULED
    assert end(running(asked=asked, attempts=5), Report.FAILED).state is TaskState.FAILED


def test_a_failure_is_final_if_the_next_attempt_would_not_start_before_the_deadline():
    assert end(running(deadline_at=NOW + 1_000_001), Report.FAILED).retry_at == NOW + 1_000_000
    assert end(running(deadline_at=NOW + 1_000_000), Report.FAILED).state is TaskState.FAILED


def test_a_retry_waits_for_its_back_off_and_is_ready_at_once_without_one():
    assert end(running(attempts=3), Report.FAILED).retry_at == NOW + 4_000_000
    at_once = end(running(), Report.FAILED, retry_after_ms=0)
    assert (at_once.state, at_once.retry_at) == (TaskState.READY, NOW)


def test_the_wish_of_the_worker_decides_when_a_failed_attempt_is_repeated():
    assert end(running(), Report.FAILED, random_unit=0, retry_after_ms=77).retry_at == NOW + 77_000, "without jitter"
    assert end(running(deadline_at=NOW + 77_000), Report.FAILED, retry_after_ms=77).retry_at is None


def test_a_lost_start_is_final_when_the_attempts_are_used_up():
    ending = end(running(attempts=5), Report.LEASE_ENDED)
    assert (ending.state, ending.error_code) == (TaskState.FAILED, WORKER_LOST)


@pytest.mark.parametrize("report", [Report.CANCELED, Report.LEASE_ENDED])
def test_a_timed_out_last_attempt_fails_as_attempt_timeout(report: Report):
    ending = end(running(asked=StopReason.ATTEMPT_TIMEOUT, attempts=5), report)
    assert (ending.state, ending.error_code) == (TaskState.FAILED, ATTEMPT_TIMEOUT)


def test_where_several_conditions_hold_cancel_comes_before_deadline_before_time_out():
    row = running(cancel_requested=True, deadline_at=NOW, attempt_timeout_at=NOW)
    assert stop_reason(row, NOW) is StopReason.CANCEL
    assert stop_reason(replace(row, cancel_requested=False), NOW) is StopReason.DEADLINE
    assert stop_reason(replace(row, cancel_requested=False, deadline_at=NOW + 1), NOW) is StopReason.ATTEMPT_TIMEOUT
    assert stop_reason(running(deadline_at=None, attempt_timeout_at=None), NOW) is StopReason.NOTHING


def test_a_limit_has_passed_at_its_very_instant_and_not_before():
    assert stop_reason(running(deadline_at=NOW), NOW - 1) is StopReason.NOTHING
    assert stop_reason(running(deadline_at=NOW), NOW) is StopReason.DEADLINE


rows = st.builds(
    Running,
    retry=st.sampled_from([SAFE, NEVER, RetryPolicy.safe(initial_backoff_ms=0, max_backoff_ms=0)]),
    attempts=st.integers(1, 6),
    max_attempts=st.integers(1, 6),
    losses=st.integers(0, 4),
    deadline_at=st.none() | st.integers(NOW - 5_000_000, NOW + 5_000_000),
    attempt_timeout_at=st.none() | st.integers(NOW - 5_000_000, NOW + 5_000_000),
    cancel_requested=st.booleans(),
    has_open_step=st.booleans(),
)


@given(rows, st.sampled_from(Report), st.floats(0, 1), st.booleans(), st.none() | st.integers(0, 10_000))
def test_whatever_the_row_and_the_report_the_promises_hold(row, report, random_unit, retryable, retry_after_ms):
    ending = end(row, report, random_unit, retryable=retryable, retry_after_ms=retry_after_ms)
    asked = stop_reason(row, NOW)
    if ending.invalid:
        unasked = (report, asked) == (Report.CANCELED, StopReason.NOTHING)
        assert unasked or (row.has_open_step and report in (Report.SUCCEEDED, Report.WAITING))
        return
    assert ending.state in TRANSITIONS[TaskState.RUNNING]
    if report is Report.SUCCEEDED:
        assert ending.state is TaskState.SUCCEEDED
    if ending.retry_at is not None:
        assert row.retry.mode == RetryMode.SAFE
        assert asked not in (StopReason.CANCEL, StopReason.DEADLINE)
        assert row.attempts < row.max_attempts
        assert NOW <= ending.retry_at
        assert row.deadline_at is None or ending.retry_at < row.deadline_at
        assert (ending.state is TaskState.READY) == (ending.retry_at == NOW)
    # Only a person decides what nobody can know, and only that.
    lost = report is Report.LEASE_ENDED and row.retry.mode != RetryMode.SAFE
    assert (ending.state is TaskState.UNKNOWN) == (report is Report.UNKNOWN or row.has_open_step or lost)
