"""A worker's reasons to stop, alone and combined."""

import pytest

from orbit_sdk.worker import WorkerStuck
from orbit_sdk.worker.stopping.draining import HANDOVER_SECONDS, Stopping, StopReason


@pytest.fixture
def stopping() -> Stopping:
    return Stopping(resource_key_seconds=10)


def test_only_the_first_request_begins_the_drain_timeout(stopping: Stopping) -> None:
    assert [stopping.drain(0), stopping.drain(1), stopping.stop(2)] == [True, False, False]
    assert stopping.reasons == {StopReason.DRAIN_REQUESTED, StopReason.STOP_REQUESTED}


def test_a_resource_key_is_held_for_a_time_after_the_first_request(stopping: Stopping) -> None:
    stopping.drain(100)
    stopping.stop(105)

    assert stopping.should_hand_back(105, has_resource_key=False)
    assert not stopping.should_hand_back(109, has_resource_key=True)
    assert stopping.should_hand_back(110, has_resource_key=True)


@pytest.mark.smoke
def test_a_recycled_worker_keeps_its_tasks_and_can_still_be_stopped(stopping: Stopping) -> None:
    stopping.recycle(0)

    assert not stopping.should_hand_back(1000, has_resource_key=False)
    assert stopping.stop(1000)


def test_recycling_asks_for_one_replacement_when_a_slot_is_free_after_the_handover_time(stopping: Stopping) -> None:
    stopping.recycle(0)

    assert not stopping.take_replacement_request(0, has_free_slots=True)
    assert not stopping.take_replacement_request(HANDOVER_SECONDS, has_free_slots=False)
    assert stopping.take_replacement_request(HANDOVER_SECONDS, has_free_slots=True)
    assert not stopping.take_replacement_request(HANDOVER_SECONDS, has_free_slots=True)


def test_a_stuck_worker_is_replaced_at_once_and_reports_the_first_cause(stopping: Stopping) -> None:
    assert [stopping.restart("first", 0), stopping.restart("second", 0)] == [True, False]
    assert stopping.take_replacement_request(0, has_free_slots=False)
    assert isinstance(stopping.error, WorkerStuck)
    assert "first" in str(stopping.error)


def test_a_stopped_worker_needs_no_restart(stopping: Stopping) -> None:
    stopping.stop(0)

    assert not stopping.restart("blocked", 1)
    assert not stopping.take_replacement_request(1, has_free_slots=True)
    assert stopping.error is None


@pytest.mark.parametrize("was_stuck", [True, False])
def test_a_crash_is_raised_rather_than_the_need_for_a_restart(stopping: Stopping, was_stuck: bool) -> None:
    crash = RuntimeError()
    if was_stuck:
        stopping.restart("blocked", 0)

    stopping.crash(crash)
    stopping.restart("blocked", 1)

    assert stopping.error is crash
