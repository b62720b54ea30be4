"""Plans through the SDK, against a real node that fires them."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from typing import Any

import pytest

from orbit_sdk import AlreadyExists, InvalidArgument, NotFound, OrbitClient, QueueFull, RevisionConflict, TaskState
from tests.sdk.fake_api import a_task
from tests.support.fixtures import RunningOrbit
from tests.support.waiting import eventually


@pytest.fixture
def client(orbit_server: RunningOrbit) -> Iterator[OrbitClient]:
    with OrbitClient.from_credentials_file(orbit_server.aged.path, url=orbit_server.url) as client:
        yield client


@pytest.fixture
def queue(client: OrbitClient) -> str:
    """A queue of the test's own, known to the client by its name."""
    return client.create_queue(f"plans-{secrets.token_hex(6)}").name


def a_name() -> str:
    return f"plan-{secrets.token_hex(6)}"


def test_every_call_for_plans_is_answered_as_it_expects(client: OrbitClient, queue: str) -> None:
    daily = client.plan_definition(a_task(queue, priority=3), cron="30 7 * * 1-5", timezone="Asia/Shanghai")
    plan = client.create_plan(a_name(), daily)
    assert (plan.active_version, plan.versions, plan.revision, plan.paused) == (1, 1, "1", False)
    assert plan.definition == daily
    assert [time.strftime("%H:%M%z") for time in plan.next_fire_times] == ["23:30+0000"] * 5

    hourly = client.plan_definition(a_task(queue), interval_ms=3_600_000, misfire="CATCH_UP", catch_up_limit=3)
    version = client.create_plan_version(plan.plan_id, hourly)
    assert (version.version, version.definition) == (2, hourly)
    assert [one.version for one in client.list_plan_versions(plan.plan_id, page_size=1)] == [1, 2]
    with pytest.raises(RevisionConflict) as stale:
        client.activate_plan(plan.plan_id, 2, plan.revision)
    active = client.activate_plan(plan.plan_id, 2, stale.value.detail("current"))
    assert (active.active_version, active.definition) == (2, hourly)

    paused = client.pause_plan(plan.plan_id, note="stock-taking")
    assert (paused.paused, paused.note, paused.next_fire_times) == (True, "stock-taking", ())
    accepted = client.trigger_plan(f"{plan.name}-1", plan.plan_id)
    again = client.trigger_plan(f"{plan.name}-1", plan.plan_id)
    assert (again.task_id, accepted.deduplicated, again.deduplicated) == (accepted.task_id, False, True)
    resumed = client.resume_plan(plan.plan_id)
    assert not resumed.paused

    (firing,) = client.list_plan_firings(plan.plan_id)
    assert (firing.status, firing.version, firing.task_id, firing.error) == ("ACCEPTED", 2, accepted.task_id, None)
    task = client.get_task(accepted.task_id)
    assert (task.plan_id, task.state) == (plan.plan_id, TaskState.READY)
    found = client.get_plan(plan.plan_id)
    assert found.last_fired_at == firing.fire_time
    assert found in list(client.list_plans(page_size=2))


def test_refusals_come_as_the_errors_of_the_sdk(client: OrbitClient, queue: str) -> None:
    definition = client.plan_definition(a_task(queue), interval_ms=3_600_000)
    plan = client.create_plan(a_name(), definition)
    with pytest.raises(AlreadyExists) as taken:
        client.create_plan(plan.name, definition)
    assert taken.value.detail("plan_id") == plan.plan_id
    with pytest.raises(InvalidArgument, match="cron"):
        client.create_plan(a_name(), client.plan_definition(a_task(queue), cron="* * *", timezone="UTC"))
    with pytest.raises(NotFound):
        client.get_plan("f" * 32)
    client.update_queue(queue, client.get_queue(queue).revision, max_unfinished=0)
    with pytest.raises(QueueFull):
        client.trigger_plan(a_name(), plan.plan_id)


def test_a_node_fires_a_plan_and_shows_what_it_could_not_fire(client: OrbitClient, queue: str) -> None:
    plan = client.create_plan(a_name(), client.plan_definition(a_task(queue), interval_ms=1000))
    fired = eventually(lambda: list(client.list_plan_firings(plan.plan_id)))[-1]
    assert (fired.fire_time, fired.status) == (plan.next_fire_times[0], "ACCEPTED")
    client.update_queue(queue, client.get_queue(queue).revision, max_unfinished=0)

    def refused() -> list[Any]:
        return [firing for firing in client.list_plan_firings(plan.plan_id) if firing.status == "REFUSED"]

    assert eventually(refused)[0].error["code"] == "QUEUE_FULL"
    client.pause_plan(plan.plan_id)
