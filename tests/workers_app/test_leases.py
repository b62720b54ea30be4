"""Leases and maintenance through a real node: what is late shows within 2 s on an idle system.

Times are measured on the server's side by its own stamps, so that a busy machine delays a test but does not fail it.
"""

from collections.abc import Iterator
from datetime import datetime

import pytest

from tests.support.fixtures import RunningOrbit, Site
from tests.workers_app.nodes import SAFE, Node, Worker, serving, task_id


@pytest.fixture(scope="module")
def orbit_server(orbit_site: Site) -> Iterator[RunningOrbit]:
    short = {"ORBIT_LEASE_MS": "2000", "ORBIT_RESERVATION_MS": "1500", "ORBIT_SCAN_CYCLE_MS": "500"}
    with serving(orbit_site, **short, ORBIT_FINISH_GRACE_MS="300") as running:
        yield running


def test_scheduled_task_becomes_due_and_is_offered(node: Node, worker: Worker) -> None:
    task = node.api.submit(node.queue_id, delay_ms=800).data["task"]
    offer = worker.expect("offer", timeout=10)
    assert (task["state"], task["task_id"]) == ("SCHEDULED", task_id(offer))
    reserved = datetime.fromisoformat(offer["reserved_until"]).timestamp() - 1.5
    assert 0 <= reserved - datetime.fromisoformat(offer["task"]["available_at"]).timestamp() < 2


def test_reservation_that_runs_out_is_revoked_and_offered_again(worker: Worker) -> None:
    offer = worker.claim()
    revoke = worker.expect("revoke", timeout=6)
    assert (revoke["attempt_id"], revoke["reason"]) == (offer["attempt_id"], "LEASE_LOST")
    again = worker.expect("offer", timeout=6)
    assert again["attempt_id"] != offer["attempt_id"]
    assert again["task"]["attempt"] == 1
    assert worker.start(offer) == [{"attempt_id": offer["attempt_id"], "status": "REFUSED", "code": "LEASE_LOST"}]


def test_renewed_lease_outlives_its_first_length(node: Node, worker: Worker) -> None:
    offer = worker.run()
    for _ in range(6):
        assert worker.receive_for(0.5) == []
        assert worker.status("renew", offer) == "RENEWED"
    assert worker.status("finish", offer) == "COMMITTED"
    assert node.task(offer)["state"] == "SUCCEEDED"


def test_worker_that_reconnects_within_the_lease_keeps_its_attempt(node: Node, worker: Worker) -> None:
    """A dropped socket must not take live tasks from a healthy worker."""
    offer = worker.run(retry=SAFE)
    worker.close()
    again = node.resume(worker)
    assert again.status("renew", offer) == "RENEWED"
    assert again.receive_for(1.0) == []
    assert again.status("finish", offer) == "COMMITTED"
    assert node.task(offer)["attempts"] == 1


def test_drain_ends_when_the_last_attempt_is_lost(worker: Worker) -> None:
    worker.run()
    assert worker.request("drain")["running"] == 1
    assert worker.expect("drained", timeout=8)
    assert worker.closed() == 1000
