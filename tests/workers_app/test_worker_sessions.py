"""Hello, heartbeat, resize, resume, full nodes."""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.fixtures import RunningOrbit, Site
from tests.support.in_turn import in_turn
from tests.support.metrics_token import SCRAPER
from tests.support.waiting import eventually
from tests.support.worker_sockets import held
from tests.workers_app.nodes import WITHOUT_MAINTENANCE, Frame, Node, Worker, serving, task_id


def say_hello(socket: Worker, queue_id: str, **changes: Any) -> Worker:
    """Without waiting for a welcome."""
    handlers = [{"handler": "echo", "handler_version": "v1"}]
    hello = {"protocol": 1, "worker_name": "w", "capacity": 1, "handlers": handlers, "queues": [queue_id]}
    socket.send("hello", **hello | changes)
    return socket


# -- hello


def test_welcome_reports_the_session_and_the_times(worker: Worker) -> None:
    welcome = worker.welcome
    assert len(welcome.pop("session_id")) == 32
    assert welcome.pop("server_time").endswith("Z")
    assert welcome == {
        "type": "welcome",
        "node_id": welcome["node_id"],
        "scan_cycle_ms": 1000,
        "reservation_ms": 10_000,
        "lease_ms": 30_000,
        "max_message_bytes": 1024 * 1024,
        "namespace_policy": "AGED",
        "start_next": True,
        "retry_requests": True,
        "loss_reports": True,
        "wait_causes": True,
        "snoozes": True,
        "resumed": False,
        "held": [],
    }


@in_turn("changes", [{"protocol": 2}, {"normal_reserved_slots": 1}])  # AGED has no reserved slots
def test_hello_that_does_not_validate_is_4400(node: Node, changes: Frame) -> None:
    say_hello(node.socket(), node.queue_id, **changes).assert_closed(4400, "INVALID_ARGUMENT")


def test_anything_before_hello_is_4400_and_names_its_seq(node: Node) -> None:
    socket = node.socket()
    socket.send("heartbeat", seq=7)
    assert socket.assert_closed(4400, "INVALID_ARGUMENT")["re"] == 7


def test_second_hello_is_4400(node: Node, worker: Worker) -> None:
    say_hello(worker, node.queue_id).assert_closed(4400, "INVALID_ARGUMENT")


@in_turn("frame", [b"{}", "not json", '{"type":"heartbeat"}'])
def test_frame_that_is_no_message_is_4400(node: Node, frame: bytes | str) -> None:
    worker = node.worker()
    worker.connection.send(frame)
    worker.assert_closed(4400, "INVALID_ARGUMENT")


def test_unknown_and_foreign_queue_are_4403_with_the_same_words(node: Node, foreign: Node) -> None:
    for queue_id in ("0" * 32, foreign.queue_id, foreign.api.make_queue()["name"]):
        error = say_hello(node.socket(), queue_id).assert_closed(4403, "PERMISSION_DENIED")
        assert error["message"] == f"no such queue: {queue_id}"


def test_a_queue_can_be_named(node: Node) -> None:
    queue = node.api.make_queue()
    worker = node.worker(queue["name"], queue["queue_id"], node.api.make_queue()["name"])
    node.submit(queue["queue_id"])
    worker.complete(worker.expect("offer"))


def test_queue_out_of_scope_is_4403(node: Node) -> None:
    mine = node.api.make_queue()
    token = node.credential("--queue-scope", mine["name"]).token
    say_hello(node.socket(token), node.queue_id).assert_closed(4403, "PERMISSION_DENIED")
    assert node.worker(mine["queue_id"], token=token).welcome


# -- full nodes


@pytest.fixture(scope="module")
def small_server(orbit_site: Site) -> Iterator[RunningOrbit]:
    with serving(orbit_site, *WITHOUT_MAINTENANCE, ORBIT_MAX_CONNECTIONS="3") as running:
        yield running


@pytest.fixture
def small(small_server: RunningOrbit) -> Iterator[Node]:
    """A node with room for three connections, and none yet."""
    with Node(small_server) as node:
        await_connections(node, 0)
        yield node


def await_connections(node: Node, count: int) -> None:
    eventually(
        lambda: f"\norbit_worker_connections {count}.0\n" in node.api.get("/metrics", headers=SCRAPER).body.decode()
    )


def test_node_that_is_full_says_so_with_4429_and_takes_the_next_when_one_leaves(small: Node) -> None:
    first, *_ = (small.worker() for _ in range(3))
    small.socket().assert_closed(4429, "NODE_FULL")
    first.close()
    await_connections(small, 2)
    assert small.worker().welcome


def test_full_node_makes_room_for_an_application_that_has_fewer_connections(small: Node) -> None:
    """One tenant once had all connections, and no worker of another could come."""
    busy = small.worker(capacity=1)
    busy.run()
    idle, newest = small.worker(), small.worker()
    foreign = small.enter_context(Node(small.running, small.running.foreign))
    foreign.worker()
    assert newest.closed() == 4429
    foreign.socket().assert_closed(4429, "NODE_FULL")  # it would have as many as the other
    small.socket().assert_closed(4429, "NODE_FULL")
    assert {one.request("heartbeat")["type"] for one in (busy, idle)} == {"heartbeat_ack"}


# -- heartbeat and resize


def test_every_heartbeat_gets_exactly_one_answer_with_the_servers_time_whatever_its_seq(worker: Worker) -> None:
    for seq in (9, 3, 2**62, 1):
        worker.send("heartbeat", seq=seq)
    answers = [worker.expect("heartbeat_ack") for _ in range(4)]
    assert sorted(answer["re"] for answer in answers) == [1, 3, 9, 2**62]
    assert all(answer["server_time"].endswith("Z") for answer in answers)
    assert worker.receive_for(0.3) == []


def test_resize_to_0_stops_offers_and_back_resumes_them(node: Node, worker: Worker) -> None:
    assert worker.request("resize", capacity=0)["capacity"] == 0
    waiting = node.submit()
    assert worker.receive_for(1.2) == []
    assert worker.request("resize", capacity=1) == {"type": "resized", "re": 2, "capacity": 1}
    assert task_id(worker.expect("offer")) == waiting


def test_resize_revokes_unstarted_reservations_beyond_it_newest_first(node: Node, worker: Worker) -> None:
    worker.run()
    oldest, newer, newest = worker.claim(), worker.claim(), worker.claim()
    assert worker.request("resize", capacity=2)["capacity"] == 2
    for offer in (newest, newer):
        assert worker.expect("revoke") == {"type": "revoke", "attempt_id": offer["attempt_id"], "reason": "CAPACITY"}
    assert node.task(newest)["state"] == "READY"
    assert worker.status("start", oldest) == "STARTED"
    assert worker.start(newer) == [{"attempt_id": newer["attempt_id"], "status": "REFUSED", "code": "LEASE_LOST"}]


# -- resume


def test_session_is_resumed_with_what_it_holds(node: Node, worker: Worker) -> None:
    running, session_id = worker.run(), worker.welcome["session_id"]
    worker.close()
    lost = {"event": "connection lost", "session_id": session_id}
    eventually(lambda: any(lost.items() <= event.items() for event in node.server.log_events()))
    again = node.resume(worker)
    assert (again.welcome["resumed"], again.welcome["session_id"]) == (True, session_id)
    (attempt,) = again.welcome["held"]
    assert attempt.pop("lease_until")
    assert attempt == held(running) | {"task_id": task_id(running), "state": "RUNNING"}
    assert again.status("finish", running) == "COMMITTED"


def test_held_attempts_count_against_the_capacity_of_a_resumed_session(node: Node, worker: Worker) -> None:
    running = worker.run()
    worker.close()
    again = node.resume(worker, capacity=1)
    node.submit()
    assert again.receive_for(1.2) == []
    assert again.status("finish", running) == "COMMITTED"
    assert again.expect("offer")


def test_session_of_another_credential_is_not_resumed(node: Node, worker: Worker) -> None:
    welcome = node.resume(worker, token=node.credential().token).welcome
    assert welcome["resumed"] is False
    assert welcome["session_id"] != worker.welcome["session_id"]
    assert worker.request("heartbeat")["type"] == "heartbeat_ack"


def test_restarted_worker_of_the_same_name_owns_nothing_of_the_old(node: Node) -> None:
    old = node.worker(worker_name="the-same")
    old.run()
    welcome = node.worker(worker_name="the-same").welcome
    assert (welcome["resumed"], welcome["held"]) == (False, [])
    assert welcome["session_id"] != old.welcome["session_id"]


def test_new_hello_replaces_queues_and_handlers(node: Node, worker: Worker) -> None:
    worker.close()
    other = node.queue()
    again = node.resume(worker, other, handlers=[("other", "v2")])
    node.submit()
    assert again.claim(queue_id=other, handler="other", handler_version="v2")["task"]["queue_id"] == other
    assert again.receive_for(0.5) == []
