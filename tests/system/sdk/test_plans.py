"""Plans through the SDK, against a real node."""

import secrets

import pytest

from orbit_sdk import AlreadyExists, InvalidArgument, NotFound, OrbitClient, QueueFull, RevisionConflict, TaskState
from tests.sdk.fake_api import a_task


def a_name() -> str:
    return f"plan-{secrets.token_hex(6)}"


def test_every_call_for_plans_is_answered_as_it_expects(orbit: OrbitClient, queue: str) -> None:
    daily = orbit.plan_definition(a_task(queue, priority=3), cron="30 7 * * 1-5", timezone="Asia/Shanghai")
    plan = orbit.create_plan(a_name(), daily)
    assert (plan.active_version, plan.versions, plan.revision, plan.paused) == (1, 1, "1", False)
    assert plan.definition == daily
    assert [time.strftime("%H:%M%z") for time in plan.next_fire_times] == ["23:30+0000"] * 5

    hourly = orbit.plan_definition(a_task(queue), interval_ms=3_600_000, misfire="CATCH_UP", catch_up_limit=3)
    version = orbit.create_plan_version(plan.plan_id, hourly)
    assert (version.version, version.definition) == (2, hourly)
    assert [one.version for one in orbit.list_plan_versions(plan.plan_id, page_size=1)] == [1, 2]
    with pytest.raises(RevisionConflict) as stale:
        orbit.activate_plan(plan.plan_id, 2, plan.revision)
    active = orbit.activate_plan(plan.plan_id, 2, stale.value.detail("current"))
    assert (active.active_version, active.definition) == (2, hourly)

    paused = orbit.pause_plan(plan.plan_id, note="stock-taking")
    assert (paused.paused, paused.note, paused.next_fire_times) == (True, "stock-taking", ())
    accepted = orbit.trigger_plan(f"{plan.name}-1", plan.plan_id)
    again = orbit.trigger_plan(f"{plan.name}-1", plan.plan_id)
    assert (again.task_id, accepted.deduplicated, again.deduplicated) == (accepted.task_id, False, True)
    resumed = orbit.resume_plan(plan.plan_id)
    assert not resumed.paused

    (firing,) = orbit.list_plan_firings(plan.plan_id)
    assert (firing.status, firing.version, firing.task_id, firing.error) == ("ACCEPTED", 2, accepted.task_id, None)
    task = orbit.get_task(accepted.task_id)
    assert (task.plan_id, task.state) == (plan.plan_id, TaskState.READY)
    found = orbit.get_plan(plan.plan_id)
    assert found.last_fired_at == firing.fire_time
    assert found in list(orbit.list_plans(page_size=2))


def test_refusals_come_as_the_errors_of_the_sdk(orbit: OrbitClient, queue: str) -> None:
    definition = orbit.plan_definition(a_task(queue), interval_ms=3_600_000)
    plan = orbit.create_plan(a_name(), definition)
    with pytest.raises(AlreadyExists) as taken:
        orbit.create_plan(plan.name, definition)
    assert taken.value.detail("plan_id") == plan.plan_id
    with pytest.raises(InvalidArgument, match="cron"):
        orbit.create_plan(a_name(), orbit.plan_definition(a_task(queue), cron="* * *", timezone="UTC"))
    with pytest.raises(NotFound):
        orbit.get_plan("f" * 32)
    orbit.update_queue(queue, orbit.get_queue(queue).revision, max_unfinished=0)
    with pytest.raises(QueueFull):
        orbit.trigger_plan(a_name(), plan.plan_id)
