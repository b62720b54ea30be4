"""How long requests wait for a running transaction before another starts beside it."""

import pytest

from tasks_app.databases.transactions import BATCH_WAIT_SECONDS
from tasks_app.runtime.patience import SECONDS_MAX, Patience


def after(durations):
    patience = Patience()
    for seconds in durations:
        patience.record(seconds)
    return patience.seconds


def test_transactions_that_are_always_slow_do_not_count_as_blocked():
    assert after([0.06] * 30) > 3 * 0.06


def test_one_long_lock_wait_does_not_hide_the_next():
    assert after([*[0.005] * 30, 20.0]) < 2 * BATCH_WAIT_SECONDS


@pytest.mark.parametrize(("seconds", "expected"), [(0.0, BATCH_WAIT_SECONDS), (20.0, SECONDS_MAX)])
def test_the_wait_is_bounded(seconds, expected):
    assert after([seconds] * 100) == expected
