"""Retry policies, and the delay before the next attempt."""

from dataclasses import dataclass, field
from typing import Final, Self

from msgspec.structs import astuple

from . import limits
from .states import RetryMode
from .task_fields import Retry

_US_PER_MS: Final = 1000
_THROTTLE_US_MIN: Final = 100 * _US_PER_MS
THROTTLE_US_MAX: Final = 1000 * _US_PER_MS


@dataclass(frozen=True)
class RetryPolicy:
    mode: str
    max_attempts: int
    initial_backoff_ms: int
    max_backoff_ms: int
    multiplier: int
    sent: Retry | None = field(default=None, compare=False)  # as the client sent it, without defaults

    @classmethod
    def of(cls, retry: Retry) -> Self:
        mode, max_attempts, initial_backoff_ms, max_backoff_ms, multiplier = astuple(retry.with_defaults())
        return cls(mode, max_attempts, initial_backoff_ms, max_backoff_ms, multiplier, sent=retry)

    @classmethod
    def safe(cls, **numbers: int) -> Self:
        return cls(*astuple(Retry(RetryMode.SAFE, **numbers).with_defaults()))

    def as_member(self) -> Retry:
        """Returns the policy as the member `retry` of a request."""
        if self.mode == RetryMode.NEVER:
            return Retry(RetryMode.NEVER.value)
        return Retry(str(self.mode), self.max_attempts, self.initial_backoff_ms, self.max_backoff_ms, self.multiplier)


NEVER: Final = RetryPolicy(RetryMode.NEVER, max_attempts=1, initial_backoff_ms=0, max_backoff_ms=0, multiplier=1)


def mode_of(retry_mode: str, retry_on_request: bool | None) -> str:
    """Returns the retry mode that a task's two columns stand for.

    ON_REQUEST is stored as NEVER with a flag, so code that reads only `retry_mode` never takes it for SAFE.
    """
    return RetryMode.ON_REQUEST if retry_on_request else retry_mode


def backoff_ms(policy: RetryPolicy, attempt_n: int, random_unit: float) -> int:
    """`attempt_n` counts from 1, and `random_unit` in [0, 1] selects a jitter of up to ±20 %."""
    if attempt_n < 1 or not 0 <= random_unit <= 1:
        raise ValueError("the attempt number must be at least 1 and the random value must be in [0, 1]")
    # Integers until the cap is applied: the power may be too large for a float.
    capped = min(policy.initial_backoff_ms * policy.multiplier ** (attempt_n - 1), policy.max_backoff_ms)
    return round(capped * (1 + limits.JITTER_RATIO * (2 * random_unit - 1)))


def retry_at(
    policy: RetryPolicy,
    *,
    attempt_n: int,
    now_us: int,
    deadline_at: int | None,
    random_unit: float,
    retry_after_ms: int | None = None,
) -> int | None:
    """Returns the time of the next attempt, or None if that would not be before the deadline."""
    delay_ms = backoff_ms(policy, attempt_n, random_unit) if retry_after_ms is None else retry_after_ms
    at = now_us + delay_ms * _US_PER_MS
    return at if deadline_at is None or at < deadline_at else None


def throttle_us(excess_repeats: int) -> int:
    """Returns the delay of a task that has come back without progress this many times more than is normal."""
    if excess_repeats <= 0:
        return 0
    doublings = min(excess_repeats - 1, 10)
    return min(_THROTTLE_US_MIN << doublings, THROTTLE_US_MAX)
