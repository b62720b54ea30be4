"""Bounds of a connection: messages in flight, frames, slow readers, stuck queries."""

import contextlib
import select
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.metrics_token import SCRAPER
from tests.support.waiting import eventually
from tests.workers_app.nodes import ANSWERED_BY, Node, Worker, item, task_id
from workers_app.connections.attempt_messages import EARLY_RENEWALS_MAX


def test_a_thousand_messages_at_once_are_all_answered(worker: Worker) -> None:
    for seq in range(1, 1001):
        worker.send("heartbeat", seq=seq)
    assert sorted(worker.expect("heartbeat_ack")["re"] for _ in range(1000)) == list(range(1, 1001))


def test_frame_over_the_limit_is_1009(worker: Worker) -> None:
    with contextlib.suppress(Exception):
        worker.connection.send("x" * (1024 * 1024 + 1))
    assert worker.closed() == 1009


@pytest.mark.slow
def test_slow_reader_is_cut_and_its_reservations_return(node: Node) -> None:
    slow = node.socket()
    slow.connection.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    slow.hello([node.queue_id], capacity=200)
    slow.connection.close_timeout = 1
    with slow.connection.recv_flow_control:  # nothing is taken out of the socket
        tasks = {node.submit(payload="p" * 200_000) for _ in range(60)}
        eventually(lambda: "websocket cut" in node.server.log.read_text(), timeout=30)
    assert set(map(task_id, node.worker(capacity=100).offers(60, timeout=30))) == tasks


def test_half_sent_upload_does_not_delay_renewals(node: Node, worker: Worker) -> None:
    offer = worker.run()
    with socket.create_connection(("127.0.0.1", node.server.port)) as upload:
        upload.sendall(b"POST /v1/tasks HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 100000\r\n\r\n{")
        assert worker.status("renew", offer) == "RENEWED"
        assert not select.select([upload], [], [], 0)[0], "the renewal waited until the upload timed out"


@pytest.mark.server_only("row locks: SQLite has one writer at a time")
@pytest.mark.parametrize("verb", ["finish", "renew", "start"])
def test_stuck_statement_of_one_attempt_does_not_stop_the_renewals_of_others(node: Node, verb: str) -> None:
    """Everybody's renewals once ran behind one stuck query."""
    others = [(one := node.worker(capacity=1), one.run()) for _ in range(5)]
    stuck = node.worker(capacity=1)
    offer = stuck.claim() if verb == "start" else stuck.run()
    with node.locking("task", [task_id(offer)]):
        stuck.send(verb, seq=77, items=[item(verb, offer)])
        for one, running in others * 3:
            assert one.status("renew", running) == "RENEWED"
    # If the renewals had waited for this statement, it would have timed out before the lock was released.
    answer = stuck.expect(ANSWERED_BY[verb])
    success = {"finish": "COMMITTED", "renew": "RENEWED", "start": "STARTED"}[verb]
    assert (answer["re"], answer["items"][0]["status"]) == (77, success)


def test_claims_that_hang_do_not_delay_the_control_loop(node: Node, worker: Worker) -> None:
    """Many workers that look for work in vain keep the claim pool busy; renewals go on."""
    offer = worker.run()
    idle = [node.worker(capacity=1000, handlers=[(f"none-{n}", "v1")]) for n in range(10)]
    with ThreadPoolExecutor(1) as submitter:
        submits = [submitter.submit(node.submit, handler="nobody") for _ in range(10 * EARLY_RENEWALS_MAX)]
        for submit in submits[::10]:
            submit.result()
            assert worker.status("renew", offer) == "RENEWED"
    assert all(one.request("heartbeat")["type"] == "heartbeat_ack" for one in idle)


def test_metrics_show_the_pools_and_the_connections(node: Node, worker: Worker) -> None:
    text = node.api.get("/metrics", headers=SCRAPER).body.decode()
    for name in ("orbit_pool_saturation", "orbit_worker_connections", "orbit_claim_requests", "orbit_node_attempts"):
        assert name in text
    assert 'pool="orbit-renewal"' in text
    assert worker.welcome["session_id"] not in text
