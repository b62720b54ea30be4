"""Reads and validates `OPTIONS["QUEUE_LIMITS"]`, which `manage.py orbit` applies to the project's queues."""

from collections.abc import Mapping
from typing import Any

from orbit_sdk.contract.limits import QUOTA_MAX, START_RATE_PER_MS_MAX, START_RATE_STARTS_MAX
from orbit_sdk.encoding.names import checked_integer, checked_name
from orbit_sdk.errors import ConfigError
lazy from orbit_sdk.models.queues import RATE_FORM, StartRate, read_rate

Limits = dict[str, Any]  # keyword arguments of `create_queue` and `update_queue`


def declared_limits(options: Mapping[str, Any]) -> dict[str, Limits]:
    """Return all limits of each listed queue, with None for those that it omits."""
    given = options.get("QUEUE_LIMITS", {})
    if not isinstance(given, Mapping):
        raise ConfigError('QUEUE_LIMITS must be a dictionary, such as {"mail": {"max_running": 10}}')
    return {
        checked_name(queue, "a queue name in QUEUE_LIMITS"): _limits(limits, f"QUEUE_LIMITS[{queue!r}]")
        for queue, limits in given.items()
    }


def _limits(given: object, place: str) -> Limits:
    if not isinstance(given, Mapping):
        raise ConfigError(f'{place} must be a dictionary of that queue\'s limits, such as {{"max_running": 10}}')
    unknown = sorted(map(str, given.keys() - _READERS.keys()))
    if unknown:
        raise ConfigError(f"unknown keys in {place}: {', '.join(unknown)}. Valid keys are {', '.join(_READERS)}")
    limits: Limits = {}
    for name, read in _READERS.items():
        value = given.get(name)
        limits[name] = None if value is None else read(value, f"{place}[{name!r}]")
    return limits


def _count(given: object, place: str) -> int:
    return checked_integer(given, place, 0, QUOTA_MAX)


def _rate(given: object, place: str) -> StartRate:
    rate = read_rate(given) if isinstance(given, str) else given
    if not isinstance(rate, StartRate):
        raise ConfigError(f"{place} must be a string of the form {RATE_FORM}, not {given!r}")
    checked_integer(rate.starts, f"{place}: the number of starts", 1, START_RATE_STARTS_MAX)
    checked_integer(rate.per_ms, f"{place}: the period in milliseconds", 1, START_RATE_PER_MS_MAX)
    return rate


_READERS = {
    "max_unfinished": _count,
    "max_running": _count,
    "start_rate": _rate,
    "key_max_running": _count,
    "key_start_rate": _rate,
}
LIMIT_NAMES = tuple(_READERS)
