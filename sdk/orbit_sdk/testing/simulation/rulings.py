"""Applies the server's rules for the end of an attempt to a task in memory. Retries have no jitter."""

from dataclasses import replace
from datetime import datetime

from orbit_sdk.contract import rulings
from orbit_sdk.contract.retries import RetryPolicy
from orbit_sdk.contract.rulings import Ruling, Running, ruling_of
from orbit_sdk.contract.task_fields import Retry
from orbit_sdk.testing.simulation.rows import TaskRow
from orbit_sdk.testing.simulation.times import microseconds_of
from orbit_sdk.worker.outcomes import Report

_WITHOUT_JITTER = 0.5


def ruling_on_report(task: TaskRow, report: Report, now: datetime) -> Ruling:
    running, outcome = _running(task), rulings.Report(report.outcome)
    if outcome is rulings.Report.CANCELED and task.stopped_state(now) is None:  # A test has asked the attempt to stop.
        running = replace(running, cancel_requested=True)
    ruling = ruling_of(
        running,
        outcome,
        now_us=microseconds_of(now),
        max_losses=task.max_attempts,
        random_unit=_WITHOUT_JITTER,
        retryable=report.retryable,
        retry_requested=report.retry_requested,
        retry_after_ms=report.retry_after_ms,
    )
    if ruling.invalid:
        raise RuntimeError(f"the task {task.task_id} has reported {outcome} with the open step {task.open_step!r}")
    return ruling


def ruling_on_loss(task: TaskRow, now: datetime) -> Ruling:
    """The retry after a lost worker is due at once, so that a test need not advance the clock."""
    running = replace(_running(task), ends_with_drain=True)
    lost = rulings.Report.LEASE_ENDED
    return ruling_of(running, lost, now_us=microseconds_of(now), max_losses=task.max_attempts, random_unit=0)


def _running(task: TaskRow) -> Running:
    return Running(
        RetryPolicy.of(Retry(**task.retry)),
        task.attempts,
        task.max_attempts,
        task.losses,
        deadline_at=None if task.deadline_at is None else microseconds_of(task.deadline_at),
        attempt_timeout_at=None,
        cancel_requested=task.cancel_requested,
        has_open_step=task.open_step is not None,
        uncounted=task.waits,
        has_reconcile=task.has_reconcile,
    )
