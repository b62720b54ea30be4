"""Cron expressions and time zones, spelled as people write them."""

from datetime import UTC, datetime

import pytest

from tasks_app.domain.plans.schedule import BadSchedule, Cron, next_fire_times
from tasks_app.instants import from_datetime

START = from_datetime(datetime(2026, 10, 1, tzinfo=UTC))


def fire_times(expression, timezone="Europe/Berlin"):
    return next_fire_times(Cron(expression, timezone), after=START, anchor=START, count=40)


@pytest.mark.parametrize(
    ("spelling", "plain"),
    [
        ("@daily", "0 0 * * *"),
        ("@Hourly", "0 * * * *"),
        ("@weekly", "0 0 * * 0"),
        ("@monthly", "0 0 1 * *"),
        ("@annually", "0 0 1 1 *"),
        ("0 9 * * SAT-SUN", "0 9 * * 6,0"),
        ("0 9 * * mon-sun", "0 9 * * *"),
        ("0 9 * * 5-1", "0 9 * * 5,6,0,1"),
        ("0 9 * * 7-2", "0 9 * * 0,1,2"),
        ("0 9 * * FRI-TUE/2", "0 9 * * 5,0,2"),
        ("0 9 * * SUN-SUN", "0 9 * * 0"),
        ("0 9 * * Monday-Friday", "0 9 * * 1-5"),
        ("0 9 1 November-Feb *", "0 9 1 11,12,1,2 *"),
        ("0 9 30 2 MON", "0 9 * 2 1"),
        ("0 9 ? * MON", "0 9 * * 1"),
        (" 0\t9  *\t* *\r\n", "0 9 * * *"),
    ],
)
def test_a_common_spelling_fires_like_the_plain_expression(spelling, plain):
    assert fire_times(spelling) == fire_times(plain)


def test_the_letter_case_of_a_time_zone_does_not_matter():
    assert fire_times("0 9 * * *", "asia/shanghai") == fire_times("0 9 * * *", "Asia/Shanghai")


@pytest.mark.parametrize(
    ("expression", "message"),
    [
        ("@reboot", "use one of @yearly"),
        ("0 0 9 * * *", "five fields .* not 6"),
        ("0 9 * * 9-1", "day-of-week"),
        ("0 5 * */3 4#L", "day-of-week field '4#L' .* 4L .* 4#2 "),
        ("0 5 * * THUL", "day-of-week field 'THUL' .* 4L "),
        ("0 5 15W * *", "day-of-month field '15W' .* L .* LW "),
        ("60 5 * * *", "minute field '60' .* 0 to 59"),
        ("0 24 * * *", "hour field '24' .* 0 to 23"),
        ("0 5 * 13 *", "month field '13' .* JAN to DEC"),
        ("0 9 32 2 MON", "day-of-month"),
        ("0 9 * 3-0 *", "month"),
        ("0 9 * * MON–FRI", "ASCII"),
    ],
)
def test_an_invalid_expression_is_refused_with_the_reason(expression, message):
    with pytest.raises(BadSchedule, match=message):
        Cron(expression, "UTC")
