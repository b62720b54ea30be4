"""Validates the values of the options `schedule` and `timezone`."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from datetime import timedelta
from zoneinfo import ZoneInfo

from orbit_sdk.contract import cron
from orbit_sdk.encoding.names import checked_name
from orbit_sdk.encoding.values import copied
from orbit_sdk.errors import ConfigError

INTERVAL_MIN, INTERVAL_MAX = timedelta(seconds=1), timedelta(days=366)


@dataclass(frozen=True)
class Schedule:
    """One of a task's schedules, with the arguments of its runs. Raises ConfigError.

    `name` is unique within the task. `when` is a cron expression, read in `timezone`, or an interval.
    """

    name: str
    when: str | timedelta
    _: KW_ONLY
    args: Sequence[object] = field(default=(), hash=False)
    kwargs: Mapping[str, object] | None = field(default=None, hash=False)
    timezone: str | ZoneInfo | None = None

    def __post_init__(self) -> None:
        checked_name(self.name, "a schedule's name")
        _checked_times(self.when, "schedule")
        if not isinstance(self.args, list | tuple):
            raise ConfigError(f"a schedule's args must be a list or a tuple, not {type(self.args).__name__}")
        if not isinstance(self.kwargs, Mapping | None):
            raise ConfigError(f"a schedule's kwargs must be a dict, not {type(self.kwargs).__name__}")
        if self.timezone is not None:
            checked_time_zone(self.timezone, "timezone")
        object.__setattr__(self, "args", copied(self.args))
        object.__setattr__(self, "kwargs", copied(self.kwargs))


def checked_schedule(value: object, name: str) -> str | timedelta | tuple[Schedule, ...]:
    if isinstance(value, Schedule):
        return (value,)
    if not isinstance(value, list | tuple):
        return _checked_times(value, name)
    if not all(isinstance(item, Schedule) for item in value):
        raise ConfigError(f"{name} must be a cron expression, a timedelta or a list of Schedule objects, not {value!r}")
    name_counts = Counter(schedule.name for schedule in value)
    repeated = [schedule_name for schedule_name, count in name_counts.items() if count > 1]
    if repeated:
        raise ConfigError(f"{name} has the name {repeated[0]!r} more than once")
    return tuple(value)


def _checked_times(value: object, name: str) -> str | timedelta:
    if isinstance(value, timedelta):
        if not INTERVAL_MIN <= value <= INTERVAL_MAX:
            raise ConfigError(f"{name} must be an interval from 1 second to {INTERVAL_MAX.days} days, not {value!r}")
        return value
    if not isinstance(value, str) or not value.strip():
        raise ConfigError(f"{name} must be a cron expression or a timedelta, not {value!r}")
    try:
        cron.check_cron(value)
    except ValueError as error:
        raise ConfigError(f"{name} {value!r} {error}") from None
    return value


def checked_time_zone(value: object, name: str) -> str:
    zone = value.key if isinstance(value, ZoneInfo) else value
    if not isinstance(zone, str) or not cron.is_time_zone(zone):
        raise ConfigError(f"{name} must be the name of a time zone, such as 'Europe/Paris', not {value!r}")
    return zone
