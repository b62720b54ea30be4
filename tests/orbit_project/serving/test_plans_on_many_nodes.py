"""Several processes fire the plans of one database, one of them is killed, and every time is one task."""

from collections.abc import Callable
from contextlib import closing
from itertools import pairwise
from typing import Any
from urllib.parse import urlencode

import pytest

from tasks_app.instants import parse_rfc3339
from tests.support.api import Api, task_request
from tests.support.databases import connect
from tests.support.fixtures import RunningOrbit
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.each_engine]
PLANS = 8
STEP_US = 1_000_000


def make_plan(api: Api, number: int) -> tuple[str, str]:
    """(plan_id, queue_id) of a plan that fires every second into a queue of its own; a missed time is made up for."""
    queue_id = api.make_queue()["queue_id"]
    task = task_request(queue_id)
    definition = {"schedule": {"interval_ms": 1000}, "misfire": "CATCH_UP", "overlap": "ALLOW", "task": task}
    body = {"name": f"plan {number}", "definition": definition}
    return api.post("/v1/plans", body).expect(201).data["plan"]["plan_id"], queue_id


def everything(api: Api, path: str, **query: str) -> list[dict[str, Any]]:
    page = api.get(f"{path}?{urlencode({**query, 'limit': 200})}").expect(200).data
    assert page["next_cursor"] is None
    return page["items"]


def test_every_time_of_every_plan_is_one_task_however_many_processes_fire_and_die(
    start_orbit_server: Callable[..., RunningOrbit], start_command: Callable
) -> None:
    first, second = start_orbit_server(), start_orbit_server()
    doomed, other = (start_command(first.site.database_url, "orbit_maintain")[0] for _ in range(2))
    with Api(first.url, first.aged.token) as api, closing(connect(first.site.database_url)) as database:
        made = [make_plan(api, number) for number in range(PLANS)]

        def all_have(count: int) -> bool:
            """Asked of the database: requests without a pause would be most of the load."""
            cursor = database.cursor()
            cursor.execute("SELECT COUNT(*) FROM orbit_plan_firing GROUP BY plan_id")
            return sum(firings >= count for (firings,) in cursor.fetchall()) == PLANS

        eventually(lambda: all_have(2))
        second.server.kill()
        doomed.kill()
        assert other.poll() is None
        eventually(lambda: all_have(6))
        for plan_id, _ in made:
            api.post(f"/v1/plans/{plan_id}:pause").expect(200)

        for plan_id, queue_id in made:
            firings = everything(api, f"/v1/plans/{plan_id}/firings")
            tasks = everything(api, "/v1/tasks", queue_id=queue_id)
            assert {firing["status"] for firing in firings} == {"ACCEPTED"}
            assert sorted(firing["task_id"] for firing in firings) == sorted(task["task_id"] for task in tasks)
            assert {task["plan_id"] for task in tasks} == {plan_id}
            times = [parse_rfc3339(firing["fire_time"]) for firing in firings]
            assert {later - earlier for later, earlier in pairwise(times)} == {STEP_US}, "no time is left out"
            assert api.get(f"/v1/plans/{plan_id}").expect(200).data["plan"]["missed"] == 0
