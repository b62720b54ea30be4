"""Reads the limits of queues and fairness keys: a number, a rate such as `100/1m`, or `none`."""

import re

from typer import BadParameter

from orbit_sdk.client.blocking import UNSET, Unset
from orbit_sdk.models.queues import StartRate
from orbit_sdk.models.rates import RATE_FORM, read_rate

_NO_LIMIT = "none"
_COUNT = re.compile(r"\d{1,18}", re.ASCII)


def parse_count(text: str | None, option: str) -> int | None | Unset:
    """Parse an option's number. Return UNSET (keep the limit) if it was omitted, and None (no limit) for `none`."""
    if text is None:
        return UNSET
    text = text.strip().lower()
    if text == _NO_LIMIT:
        return None
    if _COUNT.fullmatch(text) is None:
        raise BadParameter(f"must be a whole number of 0 or more, or {_NO_LIMIT}", param_hint=option)
    return int(text)


def parse_rate(text: str | None, option: str) -> StartRate | None | Unset:
    """Like `parse_count`, for a start rate. The server checks the ranges."""
    if text is None:
        return UNSET
    if text.strip().lower() == _NO_LIMIT:
        return None
    rate = read_rate(text)
    if rate is None:
        raise BadParameter(f"must be {RATE_FORM}, or {_NO_LIMIT}", param_hint=option)
    return rate
