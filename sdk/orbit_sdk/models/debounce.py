"""The debounce option, with which only the last of several tasks with one key runs."""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Concatenate

from orbit_sdk.contract import limits
from orbit_sdk.encoding.names import checked_duration, checked_name, string_or_function
from orbit_sdk.encoding.typed_json import TypeMismatch, read
from orbit_sdk.encoding.wire import without_none
from orbit_sdk.errors import ConfigError, InvalidRequest

_MILLISECOND = timedelta(milliseconds=1)
_WAIT_MAX = limits.DEBOUNCE_WAIT_MS_MAX * _MILLISECOND
_HORIZON = limits.HORIZON_MS_MAX * _MILLISECOND

# The last member of this union covers the others. With it alone, strict Pyright would report each parameter of a lambda
# as unknown.
KeyFunction = (
    Callable[Concatenate[Any, ...], str]
    | Callable[Concatenate[Any, Any, ...], str]
    | Callable[Concatenate[Any, Any, Any, ...], str]
    | Callable[Concatenate[Any, Any, Any, Any, ...], str]
    | Callable[..., str]
)


@dataclass(frozen=True, init=False)
class Debounce:
    """Delays a task by `wait`. It replaces the task with the same queue, handler and `key` that has not started.

    `max_wait` limits the delay, counted from the first of the tasks that replace each other. Both are in seconds or a
    timedelta. In the options of a Django task or an App task, `key` can be a function of the task's arguments. Raises
    ConfigError.
    """

    key: str | Callable[..., str]
    wait: timedelta
    max_wait: timedelta | None

    def __init__(
        self, key: str | KeyFunction, wait: float | timedelta, max_wait: float | timedelta | None = None
    ) -> None:
        wait = checked_duration(_MILLISECOND, _WAIT_MAX, wait, "debounce.wait")
        if max_wait is not None:
            max_wait = checked_duration(_MILLISECOND, _HORIZON, max_wait, "debounce.max_wait")
            if max_wait < wait:
                raise ConfigError(
                    f"debounce.max_wait ({max_wait.total_seconds():g} seconds) must be at least "
                    f"debounce.wait ({wait.total_seconds():g} seconds)"
                )
        object.__setattr__(self, "key", string_or_function(checked_name, key, "debounce.key"))
        object.__setattr__(self, "wait", wait)
        object.__setattr__(self, "max_wait", max_wait)

    def as_json(self, *, place: str = "debounce") -> dict[str, Any]:
        """Return the member of a request. Raises InvalidRequest if the key is a function."""
        if callable(self.key):
            reason = "must be a string: only the options of a Django task or an App task take a function"
            raise InvalidRequest(f"{place}.key", reason)
        max_wait_ms = None if self.max_wait is None else round(self.max_wait / _MILLISECOND)
        return without_none({"key": self.key, "wait_ms": round(self.wait / _MILLISECOND), "max_wait_ms": max_wait_ms})


@dataclass(frozen=True)
class _Document:
    key: str
    wait_ms: int
    max_wait_ms: int | None = None


def read_debounce(value: Any) -> Debounce:
    document: _Document = read(_Document, value, "")
    try:
        max_wait = None if document.max_wait_ms is None else document.max_wait_ms * _MILLISECOND
        return Debounce(document.key, document.wait_ms * _MILLISECOND, max_wait)
    except (ConfigError, OverflowError) as error:
        raise TypeMismatch(f"is invalid: {error}") from None
