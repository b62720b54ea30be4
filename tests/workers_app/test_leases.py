"""Timers through a real node. The delay, the reservation and the lease each run out on the real clock once."""

import time
from collections.abc import Callable, Iterator
from datetime import datetime, timedelta

import pytest

from tests.support.deadlines import age_leases
from tests.support.fixtures import RunningOrbit, Site
from tests.support.waiting import eventually
from tests.workers_app.nodes import SAFE, Node, Worker, serving, task_id

LEASE_SECONDS, RESERVATION_SECONDS = 240, 120


@pytest.fixture(scope="module")
def orbit_server(orbit_site: Site) -> Iterator[RunningOrbit]:
    long = {"ORBIT_LEASE_MS": str(LEASE_SECONDS * 1000), "ORBIT_RESERVATION_MS": str(RESERVATION_SECONDS * 1000)}
    with serving(orbit_site, **long) as running:
        yield running


@pytest.fixture
def short_leases(start_node: Callable[..., Node]) -> Node:
    return start_node(
        ORBIT_LEASE_MS="2000", ORBIT_RESERVATION_MS="1500", ORBIT_SCAN_CYCLE_MS="500", ORBIT_FINISH_GRACE_MS="300"
    )


@pytest.mark.smoke
def test_scheduled_task_becomes_due_and_is_offered(node: Node, worker: Worker) -> None:
    task = node.api.submit(node.queue_id, delay_ms=800).data["task"]
    offer = worker.expect("offer")
    assert (task["state"], task["task_id"]) == ("SCHEDULED", task_id(offer))
    reserved_at = datetime.fromisoformat(offer["reserved_until"]) - timedelta(seconds=RESERVATION_SECONDS)
    assert reserved_at >= datetime.fromisoformat(offer["task"]["available_at"])


def test_reservation_that_runs_out_is_revoked_and_offered_again(short_leases: Node) -> None:
    worker = short_leases.worker()
    offer = worker.claim()
    revoke = worker.expect("revoke")
    assert (revoke["attempt_id"], revoke["reason"]) == (offer["attempt_id"], "LEASE_LOST")
    again = worker.expect("offer")
    assert again["attempt_id"] != offer["attempt_id"]
    assert again["task"]["attempt"] == 1
    assert worker.start(offer) == [{"attempt_id": offer["attempt_id"], "status": "REFUSED", "code": "LEASE_LOST"}]


@pytest.mark.smoke
def test_renewed_lease_outlives_its_first_length(node: Node, worker: Worker) -> None:
    renewed, neglected = (worker.run(attempt_timeout_ms=3_600_000) for _ in range(2))

    age_leases(node.running.site.database_url, node.queue_id, LEASE_SECONDS // 2)
    assert worker.status("renew", renewed) == "RENEWED"
    age_leases(node.running.site.database_url, node.queue_id, LEASE_SECONDS // 2)

    eventually(lambda: node.task(neglected)["state"] == "UNKNOWN")
    assert worker.status("finish", renewed) == "COMMITTED"
    assert node.task(renewed)["state"] == "SUCCEEDED"


def test_worker_that_reconnects_within_the_lease_keeps_its_attempt(node: Node, worker: Worker) -> None:
    """A dropped socket must not take live tasks from a healthy worker."""
    offer = worker.run(retry=SAFE)
    worker.close()
    again = node.resume(worker)
    assert again.status("renew", offer) == "RENEWED"
    assert again.receive_for(1.0) == []
    assert again.status("finish", offer) == "COMMITTED"
    assert node.task(offer)["attempts"] == 1


def test_drain_ends_when_the_last_attempt_is_lost(short_leases: Node) -> None:
    worker = short_leases.worker(start_on_offer=True)
    before = time.monotonic()
    offer = worker.claim()
    while worker.status("start", offer) != "STARTED":  # A stall can outlast the short reservation.
        offer = worker.expect("offer")
    worker.request("drain")
    assert worker.expect("drained")
    assert time.monotonic() - before >= 2, "the drain did not wait for the lease"
    assert worker.closed() == 1000
    eventually(lambda: short_leases.task(offer)["state"] == "UNKNOWN")
