"""The size of a worker's reserve, with a fake clock."""

import math

import pytest

from orbit_sdk.worker.session.offers import (
    COVERED_SECONDS,
    REFILL_SECONDS_MAX,
    STALL_SECONDS_MAX,
    SUSPENSION_SECONDS,
    WAIT_SECONDS_MAX,
    WINDOW_SECONDS,
    Reserve,
)


def finish_tasks(
    reserve: Reserve, *, per_second: int, start: float = 0.0, seconds: float = 1.0, reply_seconds: float = 0.0
) -> list[int]:
    """Finish tasks at a steady rate, and return the size after each review."""
    sizes = []
    for number in range(1, round(per_second * seconds) + 1):
        now = start + number / per_second
        reserve.task_finished(now, reply_seconds)
        if now >= reserve.review_at:
            assert not reserve.review(now, waiting_since=None)
            sizes.append(reserve.size)
    return sizes


@pytest.mark.parametrize(("per_second", "smallest", "largest"), [(10, 0, 0), (30, 2, 3), (100, 8, 10), (500, 40, 51)])
def test_the_size_follows_the_finish_rate(per_second: int, smallest: int, largest: int) -> None:
    assert smallest <= finish_tasks(Reserve(10), per_second=per_second)[-1] <= largest


@pytest.mark.parametrize(("concurrency", "size"), [(1, 6), (10, 60), (990, 10), (1000, 0)])
def test_the_size_is_limited_by_the_concurrency_and_the_protocol(concurrency: int, size: int) -> None:
    assert max(finish_tasks(Reserve(concurrency), per_second=5000)) == size


def test_slow_replies_make_the_reserve_larger_up_to_a_limit() -> None:
    fast, slow, very_slow = (
        finish_tasks(Reserve(10), per_second=500, reply_seconds=seconds)[-1] for seconds in (0.001, 0.015, 5.0)
    )

    assert fast < slow
    assert very_slow <= 500 * (COVERED_SECONDS + REFILL_SECONDS_MAX) + 1


@pytest.mark.parametrize("reply_seconds", [0.02, 0.05, 0.1])
def test_half_of_the_reserve_fills_every_slot_between_two_replies(reply_seconds: float) -> None:
    reserve = Reserve(10)

    for number in range(50):
        now = number * reply_seconds
        for _ in range(10):
            reserve.task_finished(now, reply_seconds)
        offered_at = now - 2 * reply_seconds if reserve.size >= 20 else now
        assert not reserve.review(now + 0.99 * reply_seconds, waiting_since=offered_at)

    assert reserve.size // 2 >= 10


@pytest.mark.parametrize(("now", "waiting_since"), [(1.28, 1.0), (1.0, 0.39)], ids=["stalled", "overdue"])
def test_very_slow_replies_do_not_make_a_worker_hoard_tasks(now: float, waiting_since: float) -> None:
    reserve = Reserve(10)
    finish_tasks(reserve, per_second=100, reply_seconds=5.0)

    assert reserve.size <= 30
    assert not reserve.review(now, waiting_since + 0.02)
    assert reserve.review(now, waiting_since)


def test_a_lone_finish_needs_no_timer() -> None:
    reserve = Reserve(10)
    reserve.task_finished(0.0, reply_seconds=0.05)

    assert reserve.review_at == 0.0
    reserve.review(0.0, waiting_since=None)

    assert (reserve.size, reserve.review_at) == (0, math.inf)


def test_a_rate_that_varies_a_little_does_not_change_the_size() -> None:
    reserve = Reserve(10)
    size = finish_tasks(reserve, per_second=500)[-1]

    slower = finish_tasks(reserve, per_second=400, start=1.0)
    faster = finish_tasks(reserve, per_second=450, start=2.0)

    assert set(slower + faster) == {size}


def test_an_idle_worker_has_no_reserve_and_no_timer() -> None:
    reserve = Reserve(10)
    finish_tasks(reserve, per_second=500)

    reserve.review(1.01 + WINDOW_SECONDS, waiting_since=None)

    assert (reserve.size, reserve.review_at) == (0, math.inf)


def test_a_task_that_waits_too_long_empties_the_reserve_until_tasks_finish_again() -> None:
    reserve = Reserve(10)
    finish_tasks(reserve, per_second=500)

    assert not reserve.review(1.0 + STALL_SECONDS_MAX / 2, waiting_since=1.0)
    assert reserve.size > 0
    assert reserve.review(1.01 + STALL_SECONDS_MAX, waiting_since=1.0)
    assert reserve.size == 0
    reserve.review(1.02 + STALL_SECONDS_MAX, waiting_since=None)
    assert reserve.size == 0
    assert finish_tasks(reserve, per_second=500, start=1.1)[-1] >= 12


def test_a_task_may_wait_longer_while_the_tasks_ahead_of_it_keep_finishing() -> None:
    reserve = Reserve(10)
    finish_tasks(reserve, per_second=100, seconds=1.0 + WAIT_SECONDS_MAX)
    now = 1.0 + WAIT_SECONDS_MAX

    assert not reserve.review(now, waiting_since=1.01)
    assert reserve.review(now, waiting_since=0.99)


def test_a_limited_task_suspends_the_reserve_at_once() -> None:
    reserve = Reserve(10)
    finish_tasks(reserve, per_second=500)

    reserve.task_offered(1.0, is_limited=True)

    assert reserve.review_at <= 1.0
    assert reserve.review(1.0, waiting_since=1.0)
    assert set(finish_tasks(reserve, per_second=500, start=1.0, seconds=SUSPENSION_SECONDS * 0.9)) == {0}
    assert finish_tasks(reserve, per_second=500, start=1.0 + SUSPENSION_SECONDS)[-1] >= 12
