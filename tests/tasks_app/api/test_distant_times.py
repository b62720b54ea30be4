"""A task can be due, expire or wait up to 3,650 days ahead."""

from datetime import datetime, timedelta

from tasks_app.instants import format_rfc3339
from tasks_app.states import TaskState
from tests.tasks_app import factories as f
from tests.tasks_app.api.callers import Caller

DAY_MS = 86_400_000
HORIZON_MS = 3650 * DAY_MS


def after_acceptance(task: dict[str, str], name: str) -> timedelta:
    return datetime.fromisoformat(task[name]) - datetime.fromisoformat(task["created_at"])


def test_distant_times_are_stored_exactly_and_survive_a_replay(caller: Caller) -> None:
    path = f"/v1/tasks/{caller.submitted(delay_ms=HORIZON_MS - DAY_MS, expires_in_ms=HORIZON_MS)['task_id']}"
    assert f.sweep() == 0
    stored = caller.get(path).expect(200).data["task"]
    caller.get(f"/v1/queues/{stored['queue_id']}/stats").expect(200)
    caller.post(f"{path}:cancel", {"revision": stored["revision"]}).expect(200)

    replayed = caller.post(f"{path}:replay", {"delay_ms": HORIZON_MS - DAY_MS}, key="again").expect(201).data["task"]

    for task in (stored, replayed):
        assert task["state"] == "SCHEDULED"
        assert after_acceptance(task, "available_at") == timedelta(days=3649)
        assert after_acceptance(task, "deadline_at") == timedelta(days=3650)


def test_a_start_time_beyond_the_limit_is_refused(caller: Caller) -> None:
    latest = f.now() + HORIZON_MS * 1000
    assert f.row(caller.submitted(available_at=format_rfc3339(latest))["task_id"]).wake_at == latest

    refusal = caller.submit(available_at=format_rfc3339(latest + DAY_MS * 1000)).expect(400)

    assert "at most 3,650 days ahead" in refusal.error["message"]


def test_a_task_with_a_distant_deadline_runs_and_waits_for_years(caller: Caller) -> None:
    offer = f.running(caller.tenant, expires_in_ms=HORIZON_MS)
    until = f.now() + (HORIZON_MS - DAY_MS) * 1000

    f.wait(offer, until=until)

    assert (f.state(offer), f.row(offer).wake_at) == (TaskState.SCHEDULED, until)
