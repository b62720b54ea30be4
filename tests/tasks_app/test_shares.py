"""Fair shares of what all applications share."""

import pytest

from tasks_app.shares import may_take


@pytest.mark.parametrize(
    ("places", "taken"),
    [(1, [1, 0]), (2, [1, 1, 0]), (4, [3, 1, 0]), (16, [12, 3, 1, 0]), (1024, [768, 192, 48, 12, 3, 1, 0])],
)
def test_each_takes_three_quarters_of_what_is_left_and_the_last_place_goes_to_a_newcomer(
    places: int, taken: list[int]
) -> None:
    free, found = places, []
    for _ in taken:
        held = 0
        while may_take(held, free):
            held, free = held + 1, free - 1
        found.append(held)
    assert found == taken
