"""Applies Orbit's rules for a submission at the call, for callers who would not receive Orbit's refusal.

For example, a call that is written to an outbox has returned before Orbit sees it. `find_policy` returns the
namespace's scheduling policy, or None if that is unknown. The policy AGED lets waiting tasks gain urgency and has no
negative priorities. STRICT always prefers the higher priority.
"""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta

from orbit_sdk import limits
from orbit_sdk.encoding.names import checked_integer, checked_name, is_id
from orbit_sdk.errors import ConfigError, InvalidRequest
from orbit_sdk.models.retry_option import checked_retry
from orbit_sdk.models.tasks import RetryPolicy, SubmitTask
from orbit_sdk.states import Policy, RetryMode
from orbit_sdk.tasks.options import HORIZON, KEY_MEMBERS, TIMEOUT_MAX, TIMEOUT_MIN

_MILLISECOND = timedelta(milliseconds=1)
_RANGES = {
    "priority": (limits.STRICT_PRIORITY_MIN, limits.STRICT_PRIORITY_MAX),
    "delay_ms": (0, limits.HORIZON_MS_MAX),
    "expires_in_ms": (1, limits.HORIZON_MS_MAX),
    "attempt_timeout_ms": (TIMEOUT_MIN // _MILLISECOND, TIMEOUT_MAX // _MILLISECOND),
}


def check_submission(task: SubmitTask, find_policy: Callable[[], Policy | None] = lambda: None) -> None:
    """Raise ConfigError, whose message starts with the field, if Orbit would always refuse `task`.

    The remaining checks, including those of the payload, happen later, when the task is encoded.
    """
    for name in ("queue", "handler", "handler_version", "payload_version"):
        checked_name(getattr(task, name), name)
    for name in KEY_MEMBERS:
        if (key := getattr(task, name)) is not None:
            checked_name(key, name)
    for name, (lowest, highest) in _RANGES.items():
        if (number := getattr(task, name)) is not None:
            checked_integer(number, name, lowest, highest)
    if (task.priority or 0) < limits.AGED_PRIORITY_MIN and find_policy() is Policy.AGED:
        raise ConfigError(
            f"priority must be from {limits.AGED_PRIORITY_MIN} to {limits.AGED_PRIORITY_MAX} in an AGED namespace, "
            f"not {task.priority}. Negative priorities, such as Priority.LOW, need a STRICT namespace"
        )
    if task.retry is not None:
        _check_retry(task.retry)
    _check_times(task)
    if (task.parent_task_id is None) != (task.parent_fencing_token is None):
        raise ConfigError("parent_task_id and parent_fencing_token must be set together")
    if task.parent_task_id is not None and not is_id(task.parent_task_id):
        raise ConfigError(f"parent_task_id must be the id of a task, not {task.parent_task_id!r}")


def check_request(task: SubmitTask, find_policy: Callable[[], Policy | None]) -> None:
    """Like `check_submission`, for a task that the caller has built. Raises InvalidRequest."""
    try:
        check_submission(task, find_policy)
    except ConfigError as error:
        field, _, reason = str(error).partition(" ")
        raise InvalidRequest(f"task.{field}", reason) from None


def _check_retry(retry: RetryPolicy) -> None:
    if retry.mode not in tuple(RetryMode):
        raise ConfigError(f"retry.mode must be NEVER, SAFE or ON_REQUEST, not {retry.mode!r}")
    # This call is made only for the ConfigError that it raises for an invalid policy.
    checked_retry(retry, "retry")
    if retry.mode == RetryMode.NEVER and (unused := retry.as_json().keys() - {"mode", "max_attempts"}):
        raise ConfigError(f"retry.{min(unused)} needs a policy with retries: use RetryPolicy.safe()")
    initial_ms, longest_ms = limits.RETRY_INITIAL_BACKOFF_MS_DEFAULT, retry.max_backoff_ms
    if retry.initial_backoff_ms is None and longest_ms is not None and longest_ms < initial_ms:
        raise ConfigError(
            f"retry.max_backoff_ms must be at least initial_backoff_ms ({initial_ms} by default), not {longest_ms}"
        )


def _check_times(task: SubmitTask) -> None:
    """Check the task's start time, and that the task does not expire before it."""
    wait = (task.delay_ms or 0) * _MILLISECOND if task.debounce is None else task.debounce.wait
    if task.available_at is not None:
        if task.delay_ms is not None:
            raise ConfigError("delay_ms cannot be combined with available_at")
        wait = task.available_at - datetime.now(UTC)
        if wait > HORIZON:
            raise ConfigError(f"available_at must be at most {HORIZON.days:,} days ahead")
    if task.expires_in_ms is not None and task.expires_in_ms * _MILLISECOND <= wait:
        raise ConfigError("expires_in_ms must be longer than the wait for the task's start time")
