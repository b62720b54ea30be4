"""Converts times for the server's rules, which count in microseconds since the epoch."""

from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple, Self

from orbit_sdk.contract.task_fields import Debounce

_EPOCH = datetime.fromtimestamp(0, UTC)
_MICROSECOND = timedelta(microseconds=1)


class Timing(NamedTuple):
    available_at: int | None
    delay_ms: int | None
    expires_in_ms: int | None
    debounce: Debounce | None

    @classmethod
    def of(cls, submission: dict[str, Any]) -> Self:
        available_at, debounce = submission["available_at"], submission["debounce"]
        return cls(
            None if available_at is None else microseconds_of(available_at),
            submission["delay_ms"],
            submission["expires_in_ms"],
            None if debounce is None else Debounce(**debounce),
        )


def microseconds_of(moment: datetime) -> int:
    return (moment - _EPOCH) // _MICROSECOND


def moment_of(microseconds: int) -> datetime:
    return _EPOCH + microseconds * _MICROSECOND
