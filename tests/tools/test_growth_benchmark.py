"""When the growth benchmark finds fault with a case."""

import pytest

from bench.admin_pages.counting import Work
from bench.admin_pages.growth_report import fault_of

SMALL = Work("list", answer="25", units=400, statements=3)


@pytest.mark.parametrize(
    ("large", "fault"),
    [
        (SMALL._replace(units=800, statements=6), ""),
        (SMALL._replace(units=801), "reads more"),
        (SMALL._replace(statements=7), "sends more statements"),
        (SMALL._replace(answer="0"), "answers differ: 25 and 0"),
    ],
)
def test_a_case_must_give_the_same_answer_for_at_most_twice_the_work(large, fault):
    assert fault_of(SMALL, large) == fault
