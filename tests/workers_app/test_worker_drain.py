"""Drain, of a worker and of a node."""

import contextlib
import signal
from collections.abc import Callable

from tests.support.databases import connect as connect_to_database
from tests.support.waiting import eventually
from tests.workers_app.nodes import Node, Worker, task_id

# -- The worker drains


def test_drain_gives_unstarted_back_and_ends_when_the_last_attempt_has_ended(node: Node, worker: Worker) -> None:
    first, second, reserved = worker.run(), worker.run(), worker.claim()
    assert worker.request("drain") == {"type": "draining", "re": 3, "running": 2}
    assert node.task(reserved)["state"] == "READY"
    node.submit()
    assert worker.status("finish", first) == "COMMITTED"
    assert worker.receive_for(1.2) == []  # no more offers, and not drained yet
    assert worker.status("finish", second) == "COMMITTED"
    assert worker.expect("drained") == {"type": "drained"}
    assert worker.closed() == 1000


def test_drain_of_an_idle_worker_ends_at_once(worker: Worker) -> None:
    assert worker.request("drain")["running"] == 0
    assert worker.expect("drained")
    assert worker.closed() == 1000


# -- An operator drains a worker


def drain_by_operator(node: Node, worker: Worker) -> None:
    """What the operators' site writes; see tests/tasks_app/admin/test_actions.py."""
    with contextlib.closing(connect_to_database(node.running.site.database_url)) as connection:
        connection.cursor().execute(
            "UPDATE orbit_worker_session SET drain_requested_at = seen_at"
            f" WHERE session_id = '{worker.welcome['session_id']}'"
        )


def test_worker_that_an_operator_drains_finishes_what_runs_and_comes_back(node: Node, worker: Worker) -> None:
    running, reserved = worker.run(), worker.claim()
    drain_by_operator(node, worker)
    assert worker.expect("drain") == {"type": "drain"}
    assert worker.expect("revoke")["attempt_id"] == reserved["attempt_id"]
    assert node.task(reserved)["state"] == "READY"
    assert worker.receive_for(1.2) == []  # no more offers, and told once
    assert worker.status("renew", running) == "RENEWED"
    assert worker.status("finish", running) == "COMMITTED"
    assert worker.closed() == 1012

    again = node.resume(worker)
    assert again.welcome["resumed"]
    assert task_id(again.expect("offer")) == task_id(reserved)
    assert again.receive_for(1.2) == []  # the drain was of the connection before


def test_idle_worker_that_an_operator_drains_is_sent_away_at_once(node: Node, worker: Worker) -> None:
    drain_by_operator(node, worker)
    assert worker.expect("drain")
    assert worker.closed() == 1012


# -- The node drains


def test_node_that_goes_down_offers_nothing_more_and_lets_its_workers_finish(
    start_node: Callable[..., Node], node: Node
) -> None:
    leaving = start_node()
    worker = leaving.worker()
    running, reserved = worker.run(), worker.claim()
    leaving.server.signal(signal.SIGTERM)
    assert worker.expect("drain") == {"type": "drain"}
    node.submit(leaving.queue_id)
    assert worker.receive_for(0.5) == []
    assert node.worker(leaving.queue_id).expect("offer")
    assert leaving.server.readiness() == 503
    worker.complete(reserved)  # it may also release it
    assert worker.status("renew", running) == "RENEWED"
    assert worker.status("finish", running) == "COMMITTED"
    assert worker.closed() == 1012
    assert leaving.server.process.wait(60) == 0  # A second SIGTERM would kill a node that is already exiting.


def test_time_out_ends_the_drain_with_status_0_and_the_lease_covers_what_runs(
    start_node: Callable[..., Node], node: Node
) -> None:
    leaving = start_node("--drain-timeout", "1")
    worker = leaving.worker()
    running, reserved = worker.run(), worker.claim()
    assert leaving.server.stop() == 0
    assert worker.closed() == 1012
    assert '"attempts_running": 1' in leaving.server.log.read_text()
    again = node.resume(worker, leaving.queue_id, capacity=1)
    assert [held["attempt_id"] for held in again.welcome["held"]] == [running["attempt_id"]]
    assert again.status("finish", running) == "COMMITTED"
    assert eventually(lambda: node.task(reserved)["state"] in ("READY", "RESERVED"))
