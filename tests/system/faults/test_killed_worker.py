"""A kill in a backlog leaves at most one UNKNOWN task for each slot, or two if the server dies with its worker."""

from pathlib import Path

import pytest

from tests.support.deadlines import expire_leases
from tests.support.fixtures import RunningOrbit, Site
from tests.support.server import ServerProcess
from tests.support.waiting import eventually
from tests.system.faults.audit_retry_requests import audit_retry_requests
from tests.system.faults.auditor import Books, Database, History, audit, slots_were_free
from tests.system.faults.killable import ON_REQUEST, Orders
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
            eventually(lambda: count("RUNNING") > SLOTS)
        finally:
            worker.kill()
            worker.wait()
        eventually(lambda: count("RUNNING") <= SLOTS and not count("RESERVED"))  # The server releases the others.
        expire_leases(fresh_site.database_url, node.queue_id)

        assert count("UNKNOWN") <= SLOTS
        assert count("SUCCEEDED", "READY", "UNKNOWN") == TASKS
        assert slots_were_free(database, {"mortal": SLOTS}) == []
        assert audit(database, History.read([orders.path]), at_rest=False, books=Books(tmp_path)) == []


@pytest.mark.parametrize("kills_worker", [False, True], ids=["server", "both"])
def test_a_killed_server_repeats_no_withheld_task(fresh_site: Site, tmp_path: Path, kills_worker: bool) -> None:
    dying = ServerProcess(fresh_site.database_url).start()
    with (
        serving(fresh_site),  # It sweeps the leases.
        Node(RunningOrbit(fresh_site, dying)) as node,
        Database(fresh_site.database_url) as database,
    ):

        def count(*states: str) -> int:
            return sum(state in states for state in database.column("SELECT state FROM orbit_task"))

        node.submit_many(TASKS, handler="once", payload={"seconds": 0.02})
        queues = {"work": node.queue_id}
        orders = Orders(
            "mortal", 0, [dying.url], node.token, fresh_site.aged.application_id, queues, str(tmp_path), SLOTS
        )
        worker = orders.start("worker")
        try:
            eventually(lambda: count("RUNNING") == 2 * SLOTS)
            dying.kill()
            if not kills_worker:
                with ServerProcess(fresh_site.database_url, port=dying.port):
                    eventually(lambda: count("SUCCEEDED") == TASKS, 60)
        finally:
            worker.kill()
            worker.wait()
            dying.kill()
        expire_leases(fresh_site.database_url, node.queue_id)

        assert count("UNKNOWN") <= (2 * SLOTS if kills_worker else 0)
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
