"""Two nodes on one database. The second one has a scan cycle of a minute, so only a hint explains its offers."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.fixtures import RunningOrbit, Site
from tests.support.in_turn import in_turn
from tests.workers_app.nodes import WITHOUT_MAINTENANCE, Frame, Node, Worker, serving, task_id
from workers_app.event_tail import BUSY_EVENTS

pytestmark = pytest.mark.each_engine

ONE_START = {"start_rate": {"starts": 1, "per_ms": 3_600_000}}


@pytest.fixture(scope="module")
def second_server(orbit_site: Site) -> Iterator[RunningOrbit]:
    slow = {"ORBIT_SCAN_CYCLE_MS": "60000", "ORBIT_RESERVATION_MS": "120000", "ORBIT_LEASE_MS": "180000"}
    with serving(orbit_site, *WITHOUT_MAINTENANCE, "--drain-timeout", "1", **slow) as running:
        yield running


@pytest.fixture
def there(node: Node, second_server: RunningOrbit) -> Iterator[Node]:
    with Node(second_server, queue_id=node.queue_id) as made:
        yield made


@pytest.mark.smoke
def test_work_accepted_on_another_node_is_offered_long_before_the_cycle_ends(node: Node, there: Node) -> None:
    worker = there.worker()
    assert worker.receive_for(1.0) == []  # its first claim came back empty
    node.submit()
    assert worker.expect("offer")


def test_cancel_request_made_on_another_node_reaches_the_attempt(worker: Worker, there: Node) -> None:
    there.cancel(worker.run())
    assert worker.expect("cancel")["reason"] == "REQUESTED"


def test_cancel_of_a_reservation_made_on_another_node_revokes_it(worker: Worker, there: Node) -> None:
    there.cancel(offer := worker.claim())
    revoke = worker.expect("revoke")
    assert (revoke["attempt_id"], revoke["reason"]) == (offer["attempt_id"], "CANCELED")


@pytest.fixture
def many_events(orbit_server: RunningOrbit) -> Iterator[None]:
    """Keeps the event tails of both nodes busy with the tasks of another queue."""
    ended = threading.Event()

    def submit() -> None:
        while not ended.wait(0.15):
            other.submit_many(BUSY_EVENTS)

    with Node(orbit_server) as other, ThreadPoolExecutor(1) as pool:
        submitting = pool.submit(submit)
        yield
        ended.set()
        submitting.result()


def test_work_permits_and_cancels_reach_a_node_among_many_other_events(node: Node, there: Node, many_events) -> None:
    queue_id = node.queue(max_running=1)
    first = node.worker(queue_id, capacity=1)
    holder = first.run(queue_id=queue_id)
    first.request("resize", capacity=0)
    worker, waiting = there.worker(queue_id, capacity=1), node.submit(queue_id)
    assert worker.receive_for(0.7) == []

    first.finish(holder)
    assert task_id(offer := worker.expect("offer")) == waiting

    node.cancel(offer)
    assert worker.expect("revoke")["reason"] == "CANCELED"
    assert worker.receive_for(0.3) == []

    node.submit(queue_id)
    assert worker.status("start", offer := worker.expect("offer")) == "STARTED"
    node.cancel(offer)
    assert worker.expect("cancel")["reason"] == "REQUESTED"


def test_running_attempt_is_renewed_and_finished_by_any_connection_of_the_namespace(
    worker: Worker, there: Node
) -> None:
    offer, stranger = worker.run(), there.worker(handlers=[("other", "v1")])
    assert stranger.status("renew", offer) == "RENEWED"
    assert stranger.status("start", offer) == "STARTED"  # the repeat of a start whose answer was lost
    assert stranger.status("finish", offer) == "COMMITTED"
    assert worker.status("finish", offer) == "ALREADY"


@pytest.mark.parametrize("where", ["same node", "another node"])
def test_open_connection_of_a_resumed_session_is_closed_with_4409(node: Node, worker: Worker, there: Node, where: str):
    running, reserved = worker.run(), worker.claim()
    new = (node if where == "same node" else there).resume(worker)
    assert new.welcome["resumed"] is True
    # Reservations go over with the session: the old connection's end gives nothing back.
    states = {held["attempt_id"]: held["state"] for held in new.welcome["held"]}
    assert states == {running["attempt_id"]: "RUNNING", reserved["attempt_id"]: "RESERVED"}
    worker.assert_closed(4409, "SESSION_TAKEN_OVER")
    assert new.status("start", reserved) == "STARTED"
    assert new.status("finish", running) == "COMMITTED"


def test_what_waits_in_a_paused_queue_is_offered_when_that_is_resumed(there: Node) -> None:
    worker = there.worker()
    there.api.post(f"/v1/queues/{there.queue_id}:pause").expect(200)
    waiting = there.submit()
    assert worker.receive_for(0.5) == []
    there.api.post(f"/v1/queues/{there.queue_id}:resume").expect(200)
    assert task_id(worker.expect("offer")) == waiting


@in_turn(
    ("limit", "lifted"),
    [
        ({"max_running": 1}, {"max_running": 2}),
        (ONE_START, {"start_rate": None}),
        (ONE_START, {"start_rate": {"starts": 9, "per_ms": 1000}}),
    ],
)
def test_what_waits_for_a_limit_of_its_queue_is_offered_when_that_is_lifted(there: Node, limit: Frame, lifted: Frame):
    queue = there.api.make_queue(**limit)
    worker = there.worker(queue["queue_id"])
    worker.run(queue_id=queue["queue_id"])  # takes the one slot, or spends the one start
    waiting = there.submit(queue["queue_id"])
    assert worker.receive_for(0.5) == []
    there.api.patch(f"/v1/queues/{queue['queue_id']}", {"revision": queue["revision"], **lifted}).expect(200)
    assert task_id(worker.expect("offer")) == waiting
