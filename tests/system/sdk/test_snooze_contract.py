"""Snoozes and holds give the same answers on a real node and in the in-memory Orbit."""

from contextlib import closing

import pytest

from orbit_sdk import Snooze, SubmitTask, Worker
from orbit_sdk.testing import InMemoryOrbit
from tests.support.waiting import eventually


@pytest.fixture
def orbit(either_orbit):
    return either_orbit


@pytest.mark.parametrize(
    ("hold", "key", "reason"),
    [pytest.param("queue", None, "QUEUE_HELD", marks=pytest.mark.smoke), ("fairness_key", "a", "KEY_HELD")],
)
def test_a_snooze_holds_other_tasks_until_an_operator_steps_in(orbit, queue, hold, key, reason):
    worker = Worker.from_credentials(orbit.credentials, queues=[orbit.credentials.queue_id(queue)])

    @worker.handler("call")
    def call(ctx, name):
        if name == "first" and ctx.attempt == 1:
            raise Snooze("3600", hold=hold)

    def submit(name):
        return orbit.submit_task(queue + name, SubmitTask(queue, "call", name, fairness_key=key)).task_id

    def in_state(task_id, state):
        if isinstance(orbit, InMemoryOrbit):
            orbit.run_pending(worker)
        eventually(lambda: orbit.get_task(task_id).state == state)
        return orbit.get_task(task_id)

    with closing(worker):
        if not isinstance(orbit, InMemoryOrbit):
            worker.start()
        first = in_state(submit("first"), "SCHEDULED")
        assert (first.waiting.reason, first.error, first.max_attempts) == ("SNOOZED", None, 2)
        assert next(orbit.task_attempts(first.task_id)).snoozed_until == first.available_at
        held = next(orbit.list_queue_keys(queue)) if key else orbit.get_queue(queue)
        assert held.held_until and not held.paused
        second = in_state(submit("second"), "READY")
        assert second.waiting.reason == reason

        assert orbit.lift_hold(queue, key=key).held_until is None
        in_state(second.task_id, "SUCCEEDED")
        orbit.run_task_now(first.task_id, first.revision)
        assert in_state(first.task_id, "SUCCEEDED").attempts == 2
