"""Describes a cron expression in words. It works from the values that the fields match, not from their spelling."""

from collections.abc import Collection, Mapping, Sequence
from functools import reduce
from itertools import groupby
from typing import Final

from django.utils.dates import MONTHS, WEEKDAYS
from django.utils.translation import gettext, ngettext

from tasks_app.contract.cron import CronValues, values_of

TIMES_MAX: Final = 9  # the most times of day that a description lists one by one
_MINUTES: Final = range(60)
_HOURS: Final = range(24)
_DAYS: Final = range(1, 32)
_RUN_MIN: Final = 3  # the fewest consecutive values that are shown as a range


def cron_in_words(expression: str) -> str:
    values = values_of(expression)
    parts = _days(values)
    if len(values.months) < len(MONTHS):
        parts.append(gettext("in %(months)s") % {"months": _named(values.months, MONTHS)})
    elif not parts and _are_times(values):
        parts.append(gettext("every day"))
    time = _time(values)
    # Chinese puts the days before the time.
    return gettext("%(time)s, %(days)s") % {"time": time, "days": gettext(", ").join(parts)} if parts else time


def _days(values: CronValues) -> list[str]:
    by_day = "" if len(values.days) == len(_DAYS) else _either(_days_of_month(values))
    by_weekday = "" if len(values.weekdays) == len(WEEKDAYS) else _either(_days_of_week(values))
    if values.needs_both_days and by_day and by_weekday:
        return [gettext("%(days)s, but only %(weekdays)s") % {"days": by_day, "weekdays": by_weekday}]
    if values.needs_both_days:
        return [phrase for phrase in (by_day, by_weekday) if phrase]
    return [_either([by_day, by_weekday])] if by_day and by_weekday else []


def _days_of_month(values: CronValues) -> list[str]:
    phrases = []
    if values.days == set(_DAYS[::2]):
        phrases.append(gettext("on odd days of the month"))
    elif values.days:
        phrases.append(gettext("on day %(days)s of the month") % {"days": _numbers(values.days)})
    if values.has_last_day:
        phrases.append(gettext("on the last day of the month"))
    if values.has_last_weekday:
        phrases.append(gettext("on the last weekday (Monday to Friday) of the month"))
    return phrases


def _days_of_week(values: CronValues) -> list[str]:
    phrases = []
    if values.weekdays:
        is_working_week = values.weekdays == set(range(5))
        weekdays = gettext("weekdays (Monday to Friday)") if is_working_week else _named(values.weekdays, WEEKDAYS)
        phrases.append(gettext("on %(weekdays)s") % {"weekdays": weekdays})
    nth_phrases = {
        1: gettext("on the first %(weekday)s of the month"),
        2: gettext("on the second %(weekday)s of the month"),
        3: gettext("on the third %(weekday)s of the month"),
        4: gettext("on the fourth %(weekday)s of the month"),
        5: gettext("on the fifth %(weekday)s of the month"),
        -1: gettext("on the last %(weekday)s of the month"),
    }
    return phrases + [nth_phrases[nth] % {"weekday": WEEKDAYS[day]} for day, nth in sorted(values.nth_weekdays)]


def _either(phrases: Sequence[str]) -> str:
    return reduce(
        lambda first, second: gettext("%(first)s or %(second)s") % {"first": first, "second": second}, phrases
    )


def _time(values: CronValues) -> str:
    first_minute, hour_step = min(values.minutes), _step(values.hours, _HOURS)
    if _are_times(values):
        times = [f"{hour:02}:{first_minute:02}" for hour in sorted(values.hours)]
        return gettext("at %(times)s") % {"times": gettext(", ").join(times)}
    if len(values.minutes) == 1 and hour_step == 1:
        return gettext("every hour at minute %(minute)s") % {"minute": first_minute}
    if len(values.minutes) == 1 and hour_step is not None:
        return gettext("every %(step)s hours at minute %(minute)s") % {"step": hour_step, "minute": first_minute}
    if hour_step == 1:
        return _minutes(values.minutes)
    phrase = ngettext("%(minutes)s of hour %(hours)s", "%(minutes)s of hours %(hours)s", len(values.hours))
    return phrase % {"minutes": _minutes(values.minutes), "hours": _numbers(values.hours)}


def _minutes(minutes: Collection[int]) -> str:
    step = _step(minutes, _MINUTES)
    if step is None:
        phrase = ngettext("at minute %(minutes)s", "at minutes %(minutes)s", len(minutes))
        return phrase % {"minutes": _numbers(minutes)}
    return gettext("each minute") if step == 1 else gettext("every %(step)s minutes") % {"step": step}


def _are_times(values: CronValues) -> bool:
    """Whether a list of times of day reads best."""
    is_interval = len(values.hours) > 2 and _step(values.hours, _HOURS) is not None
    return len(values.minutes) == 1 and len(values.hours) <= TIMES_MAX and not is_interval


def _step(chosen: Collection[int], every: range) -> int | None:
    """Returns the interval of values that start at 0 and are evenly spaced. `*/45` matches 0 and 45, which are not."""
    step, rest = divmod(len(every), len(chosen))
    return step if len(chosen) > 1 and not rest and set(chosen) == set(every[::step]) else None


def _numbers(chosen: Collection[int]) -> str:
    labels = [str(number) if number in chosen else None for number in range(max(chosen) + 1)]
    return _with_ranges(labels, "-")


def _named(chosen: Collection[int], names: Mapping[int, object]) -> str:
    labels = [str(name) if number in chosen else None for number, name in names.items()]
    if labels[0] and labels[-1]:  # The range that wraps around the end of the week or year comes first.
        start = len(labels) - labels[::-1].index(None)
        labels = labels[start:] + labels[:start]
    return _with_ranges(labels, " – ")


def _with_ranges(labels: Sequence[str | None], dash: str) -> str:
    """Lists the labels, and shortens those that follow each other. None stands for a value that does not match."""
    phrases = []
    for matches, group in groupby(labels, key=bool):
        run = list(map(str, group))
        if matches:
            phrases += [f"{run[0]}{dash}{run[-1]}"] if len(run) >= _RUN_MIN else run
    return gettext(", ").join(phrases)
