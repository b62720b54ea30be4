"""A task that is due before the next periodic sweep brings that sweep forward."""

import pytest

from tasks_app.contract.rulings import Report
from tasks_app.domain.core.sweeps.sweeps import Sweeper
from tasks_app.runtime import hints
from tests.support.waiting import eventually
from tests.tasks_app import factories as f


@pytest.fixture
def sweeper(tenant, monkeypatch):
    monkeypatch.setattr(hints, "_listeners", [])
    made = Sweeper()
    made.step()
    return made


@pytest.mark.parametrize(("delay_ms", "wakes"), [(200, True), (0, False), (60_000, False)])
def test_a_short_delay_wakes_the_sweeper(tenant, sweeper, delay_ms, wakes):
    f.submit(tenant, delay_ms=delay_ms)

    assert sweeper.wakeup.is_set() is wakes


@pytest.mark.parametrize(("retry_after_ms", "wakes"), [(200, True), (60_000, False)])
def test_a_short_backoff_wakes_the_sweeper(tenant, sweeper, retry_after_ms, wakes):
    running = f.running(tenant, retry=f.SAFE_AT_ONCE)

    f.finish(running, Report.FAILED, retry_after_ms=retry_after_ms)

    assert sweeper.wakeup.is_set() is wakes


def test_a_sweep_that_has_changed_a_task_is_followed_by_one_that_sees_the_next(tenant, sweeper):
    f.submit(tenant, delay_ms=1)
    sweeper.wakeup.clear()

    eventually(lambda: not sweeper.step() and not f.rows_of("orbit_task", "state = 'SCHEDULED'"))
    assert sweeper.wakeup.is_set()

    sweeper.wakeup.clear()
    sweeper.step()
    assert not sweeper.wakeup.is_set()
