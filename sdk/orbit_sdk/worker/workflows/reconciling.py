"""The answers of a reconcile function, which finds out whether an interrupted task or once step took effect."""

import enum
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from functools import partial

lazy from msgspec import Raw

from orbit_sdk.encoding.signatures import signature_of
from orbit_sdk.errors import ConfigError
from orbit_sdk.worker.outcomes import Report
lazy from orbit_sdk.contract.worker_frames import ErrorReport, raw

# The default and the limit of `reconcile_after`, the time that an attempt's external calls may take to arrive.
AFTER_MS_DEFAULT = 300_000
AFTER_MS_MAX = 86_400_000


@dataclass(frozen=True, slots=True)
class Done:
    """The interrupted work took effect. `result` (any JSON value) becomes the result of the task or step."""

    result: object = None


@dataclass(frozen=True, slots=True)
class NotDone:
    """The interrupted work did not take effect. It runs again if that is still the answer after `reconcile_after`."""


class InvalidAnswer(TypeError):
    """A reconcile function returned something other than an answer."""


def checked_answer(found: object, function: Callable[..., object]) -> Done | NotDone | None:
    if found is None or isinstance(found, Done | NotDone):
        return found
    while isinstance(function, partial):
        function = function.func
    name = getattr(function, "__qualname__", type(function).__qualname__)
    given = f"the class {found.__name__}" if isinstance(found, type) else type(found).__name__
    raise InvalidAnswer(f"the reconcile function {name} must return Done(result), NotDone() or None, not {given}")


class Finding(enum.StrEnum):
    """FAILED means that the function raised `Fail`, and UNDECIDED that it gave no answer."""

    DONE = "DONE"
    NOT_DONE = "NOT_DONE"
    FAILED = "FAILED"
    UNDECIDED = "UNDECIDED"


@dataclass(frozen=True, slots=True)
class Answer:
    """The reply to an inquiry. `result` is JSON text."""

    finding: Finding
    result: str | None = None
    error: Report | None = None

    def members(self) -> tuple[str, Raw | None, ErrorReport | None]:
        return self.finding.value, raw(self.result), None if self.error is None else self.error.error_report


def checked_after_ms(after: object) -> int:
    if after is None:
        return AFTER_MS_DEFAULT
    seconds = after.total_seconds() if isinstance(after, timedelta) else after
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not 0 <= seconds * 1000 <= AFTER_MS_MAX:
        raise ConfigError(f"reconcile_after must be 0 to {AFTER_MS_MAX // 1000} seconds or a timedelta, not {after!r}")
    return round(seconds * 1000)


def accepts(function: Callable[..., object], args: Sequence[object], kwargs: Mapping[str, object]) -> bool:
    """Whether a reconcile function takes these arguments. A mistake would otherwise show only after a crash."""
    try:
        signature_of(function).bind(*args, **kwargs)
    except TypeError:
        return False
    return True
