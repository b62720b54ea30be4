"""Cron expressions in words."""

import pytest
from django.utils.translation import override

from tasks_app.admin.plans.plan_schedule import cron_in_words

SAID = {
    "0 3 * * *": "at 03:00, every day",
    "* * * * *": "each minute",
    "*/5 * * * *": "every 5 minutes",
    "*/1 * * * *": "every minute",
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
    "0 0-20 * * *": "at minutes 0 of hours 0-20",
    "0 9/2 * * *": "at minutes 0 of hours 9/2",
    "* 9-17 * * *": "each minute of hours 9-17",
    "0-10/2 * * * *": "at minutes 0-10/2",
    "*/90 * * * *": "every hour at minute 0",
    "*/45 * * * *": "at minutes 0, 45",
    "0 */7 * * *": "at 00:00, 07:00, 14:00, 21:00, every day",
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
