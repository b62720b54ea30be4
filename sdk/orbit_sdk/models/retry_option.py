"""Validates the `retry` of a task or a step."""

from orbit_sdk.contract import limits
from orbit_sdk.encoding.names import checked_integer
from orbit_sdk.errors import ConfigError
from orbit_sdk.models.tasks import RetryPolicy
from orbit_sdk.states import RetryMode


def checked_retry(value: object, name: str) -> RetryPolicy:
    if type(value) is int and 1 <= value <= limits.RETRY_ATTEMPTS_MAX:
        return RetryPolicy.safe(value)
    if not isinstance(value, RetryPolicy):
        rule = f"a RetryPolicy or a number of attempts from 1 to {limits.RETRY_ATTEMPTS_MAX}"
        raise ConfigError(f"{name} must be {rule}, not {value!r}")
    ranges = {
        "max_attempts": (1, limits.RETRY_ATTEMPTS_MAX if value.mode != RetryMode.NEVER else 1),
        "initial_backoff_ms": (0, limits.RETRY_BACKOFF_MS_MAX),
        "max_backoff_ms": (value.initial_backoff_ms or 0, limits.RETRY_BACKOFF_MS_MAX),
        "multiplier": (limits.RETRY_MULTIPLIER_MIN, limits.RETRY_MULTIPLIER_MAX),
    }
    for member, (lowest, highest) in ranges.items():
        if getattr(value, member) is not None:
            checked_integer(getattr(value, member), f"{name}.{member}", lowest, highest)
    return value
