"""A node learns from its workers that a restored task cannot be checked."""

import pytest

from tests.support.fixtures import make_site
from tests.support.waiting import eventually
from tests.workers_app.nodes import Node, serving


@pytest.mark.database
@pytest.mark.processes
def test_a_worker_without_inquiries_ends_the_wait_for_one() -> None:
    with make_site() as site, serving(site) as running, Node(running) as node:
        unsafe, safe = node.submit(), node.submit(retry={"mode": "SAFE", "max_attempts": 2})
        running.manage("orbit_recover")
        cancel = {"revision": node.api.task(safe)["revision"]}
        node.api.post(f"/v1/tasks/{safe}:cancel", cancel).expect(200)

        def needs_operator() -> dict[str, bool]:
            items = node.api.get("/v1/unknown-tasks").expect(200).data["items"]
            return {item["task_id"]: item["needs_operator"] for item in items}

        assert needs_operator() == {unsafe: False, safe: False}
        node.worker()
        eventually(lambda: needs_operator() == {unsafe: True})
        assert node.api.task(safe)["state"] == "CANCELED"
