"""Tells whether Orbit will retry a failed attempt, before the worker reports it."""

from datetime import UTC, datetime, timedelta

from orbit_sdk.contract.limits import jitter_of
from orbit_sdk.contract.retries import RetryPolicy, backoff_ms
from orbit_sdk.contract.task_fields import Retry
from orbit_sdk.models.tasks import Task
from orbit_sdk.states import RetryMode
from orbit_sdk.tasks.reading import TaskReader
from orbit_sdk.worker.handling.context import AttemptState, Context
from orbit_sdk.worker.outcomes import Report
lazy from orbit_sdk.client.blocking import OrbitClient


def will_be_retried(ctx: Context, report: Report, *, has_reconcile: bool = False) -> bool:
    """Whether another attempt follows a retryable `report`.

    This asks Orbit, because waits, replays and operators change a task's limits, and a cancel may be on its way.
    """
    state = AttemptState(ctx)
    task = state.publisher.client.get_task(ctx.task.task_id)
    if task.retry.get("mode") == RetryMode.ON_REQUEST:
        may_repeat = report.outcome == "FAILED" and (report.retry_requested or state.retry_requested)
    else:
        # With a reconcile function, the failure makes the task UNKNOWN instead.
        may_repeat = task.retry.get("mode") == RetryMode.SAFE and not has_reconcile
    if not may_repeat or task.cancel_requested or ctx.attempt >= task.max_attempts:
        return False
    if task.deadline_at is None:
        return True
    delay_ms: float | None = report.retry_after_ms
    if delay_ms is None:
        delay_ms = _backoff_ms(state.publisher.client, task, ctx)
    now = max(datetime.now(UTC), task.updated_at)  # Orbit's clock can be ahead, especially in a test.
    return now + timedelta(milliseconds=delay_ms) < task.deadline_at


def _backoff_ms(client: OrbitClient, task: Task, ctx: Context) -> float:
    """Compute the delay that Orbit will choose before the next attempt. Attempts that waited are not failures."""
    attempts = TaskReader(client).attempts(task.task_id) if ctx.attempt > 1 else []
    failures = ctx.attempt - sum(attempt.state == "WAITING" for attempt in attempts)
    known = {name: task.retry[name] for name in Retry.__struct_fields__}  # A later server may send more.
    # `jitter_of` derives the same number from 0 to 1 as the server does.
    return backoff_ms(RetryPolicy.of(Retry(**known)), failures, jitter_of(ctx.attempt_id))
