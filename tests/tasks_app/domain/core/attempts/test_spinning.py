"""A worker cannot restart a task in a tight loop."""

import pytest

from tasks_app.states import Lane, TaskState
from tests.support.waiting import eventually
from tests.tasks_app import factories as f
from tests.tasks_app.factories import SECOND, Tenant


@pytest.mark.parametrize("reason", ["children", "until", "signal"])
def test_immediate_waits_without_progress_back_off(tenant: Tenant, reason: str):
    offer = f.running(tenant)
    f.signal(tenant, offer, "go")
    signals = ["go"] if reason == "signal" else []
    for _ in range(12):
        f.wait(offer, *signals, children=reason == "children", until=f.now() if reason == "until" else None)
        f.come_due(offer.task.task_id)
        before_start = f.now()
        offer = f.run_one(tenant)
    f.wait(offer, *signals, children=reason == "children", until=f.now() if reason == "until" else None)
    assert f.row(offer).available_at >= before_start + SECOND


def test_a_task_that_records_steps_is_not_slowed_down(tenant: Tenant):
    offer = f.running(tenant)
    for number in range(12):
        f.step(offer, f"gather {number}")
        assert f.wait(offer, children=True).state is TaskState.READY
        offer = f.claim_one(tenant, supports_steps=True)
        f.start_knowing_steps(tenant, offer)


def test_a_task_that_is_released_again_and_again_is_hidden_for_a_while(tenant: Tenant):
    offer = f.running(tenant)
    f.wait(offer, children=True)
    for _ in range(21):
        assert f.row(offer).lane == Lane.OPEN
        f.release(f.claim_one(tenant))
    task = f.row(offer)
    assert (task.state, task.lane) == (TaskState.READY, Lane.YIELDED)
    eventually(f.sweep)
    assert f.claim_ids(tenant) == [task.task_id]
