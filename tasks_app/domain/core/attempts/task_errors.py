"""Chooses the error that a task stores when an attempt ends: the worker's, or Orbit's own.

For example, a task that times out stores the worker's exception if it is retried, and ATTEMPT_TIMEOUT if it fails.
"""

from typing import NamedTuple

from tasks_app.domain.core.records.rows import TaskRow
from tasks_app.domain.workflows import steps
from tasks_app.rules.attempt_items import FinishItem, error_json
from tasks_app.rules.endings import ATTEMPT_TIMEOUT, DRAIN_EXPIRED, STEP_UNKNOWN, WORKER_LOST, Ending
from tasks_app.states import AttemptState, TaskState

_ERROR_MESSAGES = {
    WORKER_LOST: "the worker was lost and the task has no retries left",
    ATTEMPT_TIMEOUT: "the attempt took longer than its timeout (attempt_timeout_ms)",
    STEP_UNKNOWN: "a step was started, but its outcome is unknown",
}
_RETRIED_LOSS_MESSAGE = "the worker was lost, so the task was queued again"
_DRAINED_MESSAGE = "the worker shut down before the task had finished, and the task has no retries left"
_RETRIED_DRAIN_MESSAGE = "the worker shut down before the task had finished, so the task was queued again"
_LEASE_LOST = "LEASE_LOST"  # A worker's report with this code says only that the code has stopped, and not why.


class StoredError(NamedTuple):
    json: str | None
    code: str | None


_NO_ERROR = StoredError(None, None)


def error_to_store(row: TaskRow, ending: Ending, item: FinishItem | None) -> StoredError:
    reported = _NO_ERROR
    if item is not None and item.error is not None:
        reported = StoredError(item.error_json(), item.error.code)
    own_code = ending.error_code
    is_lost = ending.attempt_state is AttemptState.LOST
    if not own_code:
        # A loss that a worker reports must look like an expired lease, which has no report.
        return _NO_ERROR if is_lost else reported
    own_takes_precedence = is_lost or ending.state is TaskState.FAILED or own_code == STEP_UNKNOWN
    if reported.json is not None and not own_takes_precedence:
        return reported
    details = steps.open_step_as_details(row.task_id) if own_code == STEP_UNKNOWN else None
    message = _own_message(own_code, reported.code, is_retried=ending.retry_at is not None)
    cause = None if is_lost and reported.code == _LEASE_LOST else reported.json
    return StoredError(error_json(own_code, message, details, cause=cause), own_code)


def _own_message(code: str, reported_code: str | None, *, is_retried: bool) -> str:
    if code == WORKER_LOST and reported_code == DRAIN_EXPIRED:
        return _RETRIED_DRAIN_MESSAGE if is_retried else _DRAINED_MESSAGE
    if code == WORKER_LOST and is_retried:
        return _RETRIED_LOSS_MESSAGE
    return _ERROR_MESSAGES[code]
