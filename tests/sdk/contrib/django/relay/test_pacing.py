"""When the relay's next round begins, on a simulated clock."""

import math
from collections.abc import Callable
from typing import Any

import pytest

from orbit_sdk.contract.outbox import listening
from orbit_sdk.contract.outbox.listening import SATURATED_BATCHING_SECONDS, SLOT_CHECK_SECONDS, Pacer
from orbit_sdk.contract.outbox.wakeups import BATCHING_SECONDS

INTERVAL = 1.0


class Clock:
    """Stands for the `time` module and the `stopping` event."""

    now = 0.0

    def monotonic(self) -> float:
        return self.now

    def wait(self, seconds: float) -> bool:
        self.now += seconds
        return False


class OneWakeUp:
    def __init__(self, clock: Clock, at: float) -> None:
        self._clock, self._at = clock, at

    def clear(self) -> bool:
        return False

    def wait(self, seconds: float, stopping: object) -> bool:
        self._clock.now = min(self._at, self._clock.now + seconds)
        return self._clock.now == self._at


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    monkeypatch.setattr(listening, "time", simulated := Clock())
    return simulated


def pacer_in_round(
    clock: Any, woken_at: float, is_saturated: Callable[[], bool] = lambda: False, *, is_shared: bool = False
) -> Pacer:
    wake_ups: Any = OneWakeUp(clock, woken_at)
    pacer = Pacer(wake_ups, clock, INTERVAL, is_saturated, lambda: is_shared)
    pacer.begin_round()
    return pacer


@pytest.mark.parametrize(
    ("woken_at", "slot_free_at", "next_round_at"),
    [
        pytest.param(math.inf, 0, INTERVAL, id="nothing follows"),
        pytest.param(0.03, 0, 0.03, id="a slot is free"),
        pytest.param(0.001, 0, 0.001, id="a fast stream"),
        pytest.param(0.03, math.inf, SATURATED_BATCHING_SECONDS, id="no slot is free"),
        pytest.param(0.3, math.inf, 0.3, id="a lone task without a free slot"),
    ],
)
def test_gathering_follows_the_slots(clock: Clock, woken_at: float, slot_free_at: float, next_round_at: float) -> None:
    pacer_in_round(clock, woken_at, lambda: clock.now < slot_free_at).wait_after_work(may_have_more=False)

    assert clock.now == pytest.approx(next_round_at)


def test_gathering_ends_soon_after_a_slot_becomes_free(clock: Clock) -> None:
    pacer_in_round(clock, 0.03, lambda: clock.now < 0.042).wait_after_work(may_have_more=False)

    assert 0.042 <= clock.now <= 0.042 + SLOT_CHECK_SECONDS


def test_gathering_is_short_if_another_instance_may_have_a_free_slot(clock: Clock) -> None:
    pacer_in_round(clock, 0.001, lambda: True, is_shared=True).wait_after_work(may_have_more=False)

    assert clock.now == pytest.approx(BATCHING_SECONDS)


def test_what_a_round_left_behind_needs_no_wake_up_and_no_slot(clock: Clock) -> None:
    pacer_in_round(clock, math.inf, lambda: True).wait_after_work(may_have_more=True)

    assert clock.now == 0


def test_a_lone_task_just_after_a_poll_does_not_wait(clock: Clock) -> None:
    pacer = pacer_in_round(clock, INTERVAL + 0.001)
    pacer.wait_for_work()
    pacer.begin_round()

    pacer.wait_for_work()

    assert clock.now == INTERVAL + 0.001


def test_a_stream_without_wake_ups_is_polled_closely(clock: Clock) -> None:
    pacer = pacer_in_round(clock, math.inf)
    pacer.wait_for_work()
    pacer.begin_round()

    pacer.wait_after_work(may_have_more=False)

    assert clock.now == pytest.approx(INTERVAL + BATCHING_SECONDS)
