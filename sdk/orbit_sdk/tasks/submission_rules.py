"""Checks a submission when the call is made, for callers who would not see Orbit refuse it later, as with an outbox."""

from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta
from functools import cache
from typing import Any

from msgspec import inspect

from orbit_sdk.contract import limits
from orbit_sdk.contract.declarations import Message, unwrapped, value_faults
from orbit_sdk.contract.task_fields import Retry, TaskRequest
from orbit_sdk.encoding.names import checked_name, is_id
from orbit_sdk.errors import ConfigError, InvalidRequest
from orbit_sdk.models.tasks import RetryPolicy, SubmitTask
from orbit_sdk.states import Policy
from orbit_sdk.tasks.options import HORIZON

_MILLISECOND = timedelta(milliseconds=1)
# These members have another form in `SubmitTask`, and are checked when it is encoded.
_CHECKED_LATER = {"payload": None, "available_at": None, "debounce": None, "tags": ()}
_KINDS: Mapping[type, tuple[type, str]] = {inspect.IntType: (int, "an integer"), inspect.StrType: (str, "a string")}


def check_submission(task: SubmitTask, find_policy: Callable[[], Policy | None] = lambda: None) -> None:
    """Raise ConfigError, whose message starts with the field. The payload is checked later, when it is encoded."""
    for name in ("queue", "handler", "handler_version", "payload_version"):  # They must not be None.
        checked_name(getattr(task, name), name)
    retry: object = task.retry
    if not isinstance(retry, RetryPolicy | None):
        raise ConfigError(f"retry must be a RetryPolicy, such as RetryPolicy.safe(3), not {retry!r}")
    _check(TaskRequest, {**vars(task), **_CHECKED_LATER, "retry": None})
    if retry is not None:
        _check(Retry, retry.as_json(), "retry.")
    if (task.priority or 0) < limits.AGED_PRIORITY_MIN and find_policy() is Policy.AGED:
        raise ConfigError(
            f"priority must be from {limits.AGED_PRIORITY_MIN} to {limits.AGED_PRIORITY_MAX} in an AGED namespace, "
            f"not {task.priority}. Negative priorities, such as Priority.LOW, need a STRICT namespace"
        )
    _check_times(task)
    if task.parent_task_id is not None and not is_id(task.parent_task_id):
        raise ConfigError(f"parent_task_id must be the id of a task, not {task.parent_task_id!r}")


def check_request(task: SubmitTask, find_policy: Callable[[], Policy | None]) -> None:
    """Like `check_submission`, but raise InvalidRequest, as Orbit would."""
    try:
        check_submission(task, find_policy)
    except ConfigError as error:
        field, _, reason = str(error).partition(" ")
        raise InvalidRequest(f"task.{field}", reason) from None


def _check(declaration: type[Message], members: Mapping[str, Any], prefix: str = "") -> None:
    for name, kind, wanted in _scalar_members(declaration):
        value = members.get(name)
        if value is not None and (not isinstance(value, kind) or isinstance(value, bool)):
            raise ConfigError(f"{prefix}{name} must be {wanted}, not {value!r}")
    for fault in value_faults(declaration(**members)):
        given = members.get(fault.field)
        raise ConfigError(f"{prefix}{fault.field} {fault.reason}" + ("" if given is None else f" (got {given!r})"))


@cache
def _scalar_members(declaration: type[Message]) -> list[tuple[str, type, str]]:
    info = inspect.type_info(declaration)
    assert isinstance(info, inspect.StructType)
    kinds = ((field.name, _KINDS.get(type(unwrapped(field.type)[0]))) for field in info.fields)
    return [(name, *kind) for name, kind in kinds if kind is not None]


def _check_times(task: SubmitTask) -> None:
    wait = (task.delay_ms or 0) * _MILLISECOND if task.debounce is None else task.debounce.wait
    if task.available_at is not None:
        if task.delay_ms is not None:
            raise ConfigError("delay_ms cannot be combined with available_at")
        wait = task.available_at - datetime.now(UTC)
        if wait > HORIZON:
            raise ConfigError(f"available_at must be at most {HORIZON.days:,} days ahead")
    if task.expires_in_ms is not None and task.expires_in_ms * _MILLISECOND <= wait:
        raise ConfigError("expires_in_ms must be longer than the wait for the task's start time")
