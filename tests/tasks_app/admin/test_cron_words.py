"""Cron expressions in words."""

import calendar
import random
import re
from collections.abc import Iterator
from datetime import UTC, date, datetime, time, timedelta
from itertools import takewhile

import pytest
from django.utils.translation import override

from tasks_app.admin.plans.cron_words import cron_in_words
from tasks_app.contract.cron import check_cron, standard_form, times_after

SAID = {
    "0 3 * * *": "at 03:00, every day",
    "* * * * *": "each minute",
    "*/5 * * * *": "every 5 minutes",
    "*/1 * * * *": "each minute",
    "15 * * * *": "every hour at minute 15",
    "0 */6 * * *": "every 6 hours at minute 0",
    "30 8,17 * * *": "at 08:30, 17:30, every day",
    "0 9 * * 1-5": "at 09:00, on weekdays (Monday to Friday)",
    "0 9 * * mon,thu": "at 09:00, on Monday, Thursday",
    "0 9 * * 7": "at 09:00, on Sunday",
    "0 9 * * 5-7": "at 09:00, on Friday – Sunday",
    "0 0 1 * *": "at 00:00, on day 1 of the month",
    "0 0 L * *": "at 00:00, on the last day of the month",
    "0 0 1 1 *": "at 00:00, on day 1 of the month, in January",
    "0 0 13 * 5": "at 00:00, on day 13 of the month or on Friday",
    "0 0 * jun-aug *": "at 00:00, in June – August",
    "1,31 9-17 * * *": "at minutes 1, 31 of hours 9-17",
    "0 9-17/4 * * *": "at 09:00, 13:00, 17:00, every day",
    "0 8-9,20 * * *": "at 08:00, 09:00, 20:00, every day",
    "0 0-20 * * *": "at minute 0 of hours 0-20",
    "0 15/4 * * *": "at 15:00, 19:00, 23:00, every day",
    "* 9-17 * * *": "each minute of hours 9-17",
    "0-10/2 * * * *": "at minutes 0, 2, 4, 6, 8, 10",
    "*/90 * * * *": "every hour at minute 0",
    "*/45 * * * *": "at minutes 0, 45",
    "0 */7 * * *": "at 00:00, 07:00, 14:00, 21:00, every day",
    "0 9 * * 0-7": "at 09:00, every day",
    "0 9 1 */3 *": "at 09:00, on day 1 of the month, in January, April, July, October",
    "0 */1 * * *": "every hour at minute 0",
    "*/15 9 * * *": "every 15 minutes of hour 9",
    "0 9 * nov-feb fri-mon": "at 09:00, on Friday – Monday, in November – February",
    "0 9 1-31 * 1": "at 09:00, every day",
    "0 9 */2 * 1": "at 09:00, on odd days of the month, but only on Monday",
    "@daily": "at 00:00, every day",
    "0\t9 * * SAT-SUN": "at 09:00, on Saturday, Sunday",
    "0 9 * * 5#3": "at 09:00, on the third Friday of the month",
    "0 9 * * 5L": "at 09:00, on the last Friday of the month",
    "0 9 * * mon#2,3": "at 09:00, on Wednesday or on the second Monday of the month",
    "0 9 LW * *": "at 09:00, on the last weekday (Monday to Friday) of the month",
    "0 9 1,15,L * *": "at 09:00, on day 1, 15 of the month or on the last day of the month",
    "0 9 L * 0L": "at 09:00, on the last day of the month or on the last Sunday of the month",
}


@pytest.mark.parametrize("expression", SAID)
def test_a_cron_expression_in_words(expression: str):
    assert cron_in_words(expression) == SAID[expression]


def test_in_chinese():
    with override("zh-hans"):
        assert cron_in_words("0 3 * * *") == "每天 03:00"
        assert cron_in_words("0 9 * * 1#2") == "每月第二个星期一 09:00"
        assert cron_in_words("*/5 * * * *") == "每 5 分钟"
        assert cron_in_words("0 9 * * 1-5") == "工作日（周一至周五） 09:00"


DAYS = ["Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday"]
MONTHS = list(calendar.month_name)[1:]
ORDINALS = ["first", "second", "third", "fourth", "fifth"]
YEAR = [date(2028, 1, 1) + timedelta(days=number) for number in range(366)]


def generated_lines() -> Iterator[str]:
    dice = random.Random(1)

    def term(lowest: int, highest: int, others: list[str]) -> str:
        first, last = sorted(dice.choices(range(lowest, highest + 1), k=2))
        step = dice.choice([1, 2, 3, 5, 6, 7, 12, 15, 45])
        plain = [first, first, f"{first}-{last}", f"{lowest}-{highest}"]
        return str(dice.choice([*plain, f"*/{step}", f"{first}/{step}", f"{first}-{last}/{step}", *others]))

    def field(lowest: int, highest: int, *others: str) -> str:
        count = dice.choice([0, 0, 1, 1, 1, 2, 3])
        return ",".join(term(lowest, highest, list(others)) for _ in range(count)) or "*"

    for _ in range(250):
        nth = [f"{dice.randrange(8)}L", f"{dice.randrange(8)}#{dice.randint(1, 5)}"]
        fields = field(0, 59), field(0, 23), field(1, 31, "L", "LW"), field(1, 12, "OCT-MAR")
        line = " ".join([*fields, field(0, 7, "FRI-TUE", "sun", *nth)])
        try:
            check_cron(line)
        except ValueError:
            continue
        yield line


def listed(text: str, names: list[str], dash: str) -> set[int]:
    """Reads "a, b – c" as positions in `names`. A range can wrap around."""
    positions = set()
    for item in text.split(", "):
        ends = [names.index(name) for name in item.split(dash)]
        positions |= {(ends[0] + step) % len(names) for step in range((ends[-1] - ends[0]) % len(names) + 1)}
    return positions


def numbers(text: str) -> set[int]:
    return listed(text, [str(number) for number in range(60)], "-")


def times_said(text: str) -> set[time]:
    if re.fullmatch(r"at \d\d:\d\d(, \d\d:\d\d)*", text):
        return set(map(time.fromisoformat, text.removeprefix("at ").split(", ")))
    if match := re.fullmatch(r"every (?:hour|([2-9]|12) hours) at minute (\d+)", text):
        return {time(hour, int(match[2])) for hour in range(0, 24, int(match[1] or 1))}
    match = re.fullmatch(r"(?:each minute|every (\d+) minutes|at minutes? (.+?))(?: of hours? (.+))?", text)
    minutes = numbers(match[2]) if match[2] else range(0, 60, int(match[1] or 1))
    assert 60 % int(match[1] or 1) == 0
    return {time(hour, minute) for hour in (numbers(match[3]) if match[3] else range(24)) for minute in minutes}


def days_said(text: str) -> set[date]:
    def is_last(day: date, among: set[int]) -> bool:
        rest = range(day.day + 1, calendar.monthrange(day.year, day.month)[1] + 1)
        return day.weekday() in among and not any(day.replace(day=later).weekday() in among for later in rest)

    if ", but only " in text:
        return set.intersection(*map(days_said, text.split(", but only ")))
    if " or " in text:
        return set.union(*map(days_said, text.split(" or ")))
    fixed = {
        "every day": lambda day: True,
        "on weekdays (Monday to Friday)": lambda day: day.weekday() < 5,
        "on odd days of the month": lambda day: day.day % 2,
        "on the last day of the month": lambda day: is_last(day, set(range(7))),
        "on the last weekday (Monday to Friday) of the month": lambda day: is_last(day, set(range(5))),
    }
    if text in fixed:
        return set(filter(fixed[text], YEAR))
    if match := re.fullmatch(r"on day (.+) of the month", text):
        chosen = numbers(match[1])
        return {day for day in YEAR if day.day in chosen}
    if match := re.fullmatch(r"on the (\w+) (\w+) of the month", text):
        days = [day for day in YEAR if DAYS[day.weekday()] == match[2]]
        if match[1] == "last":
            return {day for day in days if is_last(day, {day.weekday()})}
        return {day for day in days if ORDINALS[(day.day - 1) // 7] == match[1]}
    chosen = listed(text.removeprefix("on "), DAYS, " – ")
    return {day for day in YEAR if day.weekday() in chosen}


def said(words: str) -> tuple[set[time], set[date]]:
    """What a reader takes the words to mean."""
    times, days, months = re.fullmatch(r"(.+?)(?:, (every day|on .+?))?(?:, in (.+))?", words).groups()
    chosen = listed(months, MONTHS, " – ") if months else range(12)
    return times_said(times), {day for day in days_said(days or "every day") if day.month - 1 in chosen}


def fired(line: str) -> tuple[set[time], set[date]]:
    start = datetime.combine(YEAR[0], time(), UTC) - timedelta(seconds=1)
    first_day = next(times_after(line, start)).date()
    on_first_day = takewhile(lambda moment: moment.date() == first_day, times_after(line, start))
    once_a_day = " ".join(["0", "0", *standard_form(line).split()[2:]])
    days = takewhile(lambda day: day <= YEAR[-1], map(datetime.date, times_after(once_a_day, start)))
    return {moment.time() for moment in on_first_day}, set(days)


def test_the_words_mean_what_the_schedule_does():
    lines = [*SAID, *generated_lines()]
    assert len(lines) > 250
    for line in lines:
        assert said(cron_in_words(line)) == fired(line), (line, cron_in_words(line))
        with override("zh-hans"):
            assert not re.search("[A-Za-z*/#]", cron_in_words(line)), line
