"""Reads a delay from seconds, a timedelta, an aware datetime or a Retry-After header."""

import math
import re
from datetime import UTC, datetime, timedelta
from email.utils import parsedate_to_datetime
from typing import SupportsFloat

from orbit_sdk.contract.limits import HORIZON_MS_MAX
from orbit_sdk.errors import ConfigError


def delay_ms(delay: object, name: str) -> int:
    """Return the milliseconds from now, or 0 for a time in the past."""
    if isinstance(delay, str):
        delay = _read_retry_after(delay.strip(), name)
    if isinstance(delay, datetime):
        if delay.utcoffset() is None:
            raise ConfigError(f"{name} must have a time zone")
        delay = delay - datetime.now(UTC)
    if isinstance(delay, timedelta):
        delay = delay.total_seconds()
    if isinstance(delay, bool) or not isinstance(delay, SupportsFloat) or math.isnan(delay):
        raise ConfigError(f"{name} must be seconds, a timedelta, a datetime or a Retry-After header, not {delay!r}")
    milliseconds = max(0.0, float(delay)) * 1000
    if milliseconds > HORIZON_MS_MAX:
        raise ConfigError(f"{name} must be at most {HORIZON_MS_MAX // 1000} seconds from now")
    return math.ceil(milliseconds)


def _read_retry_after(text: str, name: str) -> float | datetime:
    if re.fullmatch(r"-?[0-9]+(\.[0-9]+)?", text):
        return float(text)
    try:
        moment = parsedate_to_datetime(text)
    except ValueError, OverflowError:
        raise ConfigError(f"{name} must be a number of seconds or an HTTP date, not {text!r}") from None
    return moment.replace(tzinfo=moment.tzinfo or UTC)  # One of HTTP's date formats has no zone.
