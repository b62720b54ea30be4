"""An application moves to another installation step by step, as docs/server/moving-a-tenant.md says."""

from collections.abc import Callable

from tests.support.api import task_request
from tests.support.fixtures import RunningOrbit
from tests.workers_app.nodes import Node, Worker, task_id


def make_plan(node: Node) -> str:
    """A plan that fires every second; its path."""
    definition = {"schedule": {"interval_ms": 1000}, "misfire": "SKIP", "overlap": "ALLOW"}
    plan = {"name": node.queue_id, "definition": {**definition, "task": task_request(node.queue_id, payload="planned")}}
    return f"/v1/plans/{node.api.post('/v1/plans', plan).expect(201).data['plan']['plan_id']}"


def work_until(worker: Worker, payload: str) -> None:
    """Does whatever is offered, up to that."""
    done = None
    while done != payload:
        worker.complete(offer := worker.expect("offer"))
        done = offer["task"]["payload"]


def test_nobody_stops_working_and_what_was_accepted_ends_where_it_is(
    node: Node, start_orbit_server: Callable[..., RunningOrbit]
) -> None:
    with Node(start_orbit_server()) as new:
        old_worker, new_worker, old_plan, new_plan = node.worker(), new.worker(), make_plan(node), make_plan(new)
        new.api.post(f"{new_plan}:pause", {}).expect(200)
        accepted = node.submit(key="first", payload="first")

        node.api.post(f"{old_plan}:pause", {}).expect(200)
        node.api.patch(f"/v1/queues/{node.queue_id}", {"revision": "1", "max_unfinished": 0}).expect(200)
        node.api.submit(node.queue_id, key="second", payload="second").expect(429, "QUEUE_FULL")
        assert task_id(node.api.submit(node.queue_id, key="first", payload="first").expect(200).data) == accepted

        new.submit(key="second", payload="second")
        new.api.post(f"{new_plan}:resume", {}).expect(200)
        work_until(old_worker, "first")
        work_until(new_worker, "second")
        work_until(new_worker, "planned")
