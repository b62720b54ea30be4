"""A worker that is killed while it holds a reserve leaves no more UNKNOWN tasks than it had slots."""

from pathlib import Path

import pytest

from tests.faults.audit_retry_requests import audit_retry_requests
from tests.faults.auditor import Books, Database, History, audit, slots_were_free, starts_with_a_finish
from tests.faults.killable import ON_REQUEST, Orders
from tests.support.deadlines import expire_leases
from tests.support.fixtures import Site
from tests.support.waiting import eventually
from tests.workers_app.nodes import Node, serving

pytestmark = [pytest.mark.each_engine, pytest.mark.slow]

SLOTS = 3
TASKS = 640


def test_the_reserve_of_a_killed_worker_returns_to_the_queue(fresh_site: Site, tmp_path: Path) -> None:
    with (
        serving(fresh_site) as running,
        Node(running) as node,
        Database(fresh_site.database_url) as database,
    ):

        def count(*states: str) -> int:
            return sum(state in states for state in database.column("SELECT state FROM orbit_task"))

        node.submit_many(TASKS, handler="once", payload={"seconds": 0.005})
        queues = {"work": node.queue_id}
        orders = Orders(
            "mortal", 0, [running.url], node.token, fresh_site.aged.application_id, queues, str(tmp_path), SLOTS
        )
        worker = orders.start("worker")
        try:
            eventually(lambda: starts_with_a_finish(database) > SLOTS and count("RESERVED", "RUNNING") > SLOTS)
        finally:
            worker.kill()
            worker.wait()
        expire_leases(fresh_site.database_url, node.queue_id)

        assert count("UNKNOWN") <= SLOTS
        assert count("SUCCEEDED", "READY", "UNKNOWN") == TASKS
        assert slots_were_free(database, {"mortal": SLOTS}) == []
        assert audit(database, History.read([orders.path]), at_rest=False, books=Books(tmp_path)) == []


def test_a_kill_does_not_repeat_a_task_that_retries_on_request(fresh_site: Site, tmp_path: Path) -> None:
    with serving(fresh_site) as running, Node(running) as node, Database(fresh_site.database_url) as database:

        def progress() -> list[tuple[str, int]]:
            return [(task["state"], task["attempts"]) for task in map(node.api.task, (refused, broken))]

        refused = node.submit(handler="once", payload={"seconds": 1e6, "refusals": 1}, retry=ON_REQUEST)
        broken = node.submit(handler="broken", retry=ON_REQUEST)
        queues = {"work": node.queue_id}
        orders = Orders("mortal", 0, [running.url], node.token, fresh_site.aged.application_id, queues, str(tmp_path))
        worker = orders.start("worker")
        try:
            eventually(lambda: progress() == [("RUNNING", 2), ("FAILED", 1)])
        finally:
            worker.kill()
            worker.wait()
        expire_leases(fresh_site.database_url, node.queue_id)

        assert progress() == [("UNKNOWN", 2), ("FAILED", 1)]
        report = audit_retry_requests(database)
        assert (report.faults, report.counts["retries on request"]) == ([], 1)
        assert audit(database, History.read([orders.path]), books=Books(tmp_path)) == []
