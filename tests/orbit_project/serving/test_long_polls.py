"""Long polls wait in the event loop, hear of changes, and never hold a thread."""

import time
from unittest.mock import Mock

import pytest
from django.db import OperationalError

from orbit_project.serving.front.long_polls import LongPolls, parse_wait
from tasks_app.runtime.threads import BoundedPool
from tests.orbit_project.serving.conftest import RawConnection, StartNode, TinyNode, head
from tests.support.waiting import eventually


def poll(node: TinyNode, token: str | None = None, *, wait_ms: int = 25_000, revision: int = 1) -> RawConnection:
    """A long poll. A new node is at revision 1, and a connection gives up reading before 25 s are over."""
    return node.connect(head(f"GET /v1/wait?wait_ms={wait_ms}&revision={revision}", token=token))


def test_newer_state_is_answered_at_once(node: TinyNode) -> None:
    assert poll(node, revision=0).read_reply().json["final"] is False


def test_wait_ends_with_its_time_and_the_current_state(node: TinyNode) -> None:
    revision, begin = node.state("revision"), time.monotonic()
    reply = poll(node, wait_ms=600, revision=revision).read_reply()
    assert time.monotonic() - begin >= 0.6
    assert reply.json == {"revision": revision, "final": True}
    assert reply.header("X-Orbit-Wait") is None


@pytest.mark.smoke
@pytest.mark.parametrize("change", ["/change?hint=1", "/change"], ids=["on this node", "on another node"])
def test_change_ends_the_wait(node: TinyNode, change: str) -> None:
    revision, calls = node.state("revision"), node.state("calls")
    connection = poll(node, revision=revision)
    node.await_calls(calls + 1)
    node.get(change)
    reply = connection.read_reply()
    assert reply.json == {"revision": revision + 1, "final": False}
    assert reply.header("X-Orbit-Wait") is None


def test_a_hundred_waiters_hold_no_thread(start_node: StartNode) -> None:
    node = start_node(threads=2, API_WAITING_PER_THREAD=100)
    waiters = [poll(node) for _ in range(100)]
    node.await_calls(100)
    assert node.get("/v1/echo").status == 200
    node.get("/change?hint=1")
    assert {waiter.read_reply().json["revision"] for waiter in waiters} == {2}


def test_one_tenant_cannot_take_all_the_room_for_waiting(start_node: StartNode) -> None:
    node = start_node(LONG_POLLS_MAX=4)
    for _ in range(3):
        poll(node, "tenant-a")
    node.await_calls(3)
    assert poll(node, "tenant-a").read_reply().json["revision"] == 1
    other = poll(node, "tenant-b")
    node.await_calls(5)
    node.get("/change?hint=1")
    assert other.read_reply().json["revision"] == 2  # it waited for that


def test_past_the_bound_a_wait_is_answered_at_once_until_a_client_leaves(start_node: StartNode) -> None:
    node = start_node(LONG_POLLS_MAX=1)
    first = poll(node)
    node.await_calls(1)
    reply = poll(node, "tenant-a").read_reply()
    assert (reply.json, reply.header("X-Orbit-Wait")) == ({"revision": 1, "final": False}, None)
    first.close()
    eventually(lambda: poll(node, wait_ms=300).read_reply().json["final"], 20)


def test_drain_answers_the_waiters_at_once(start_node: StartNode) -> None:
    node = start_node()
    waiters = [poll(node) for _ in range(5)]
    node.await_calls(5)
    node.get("/state")  # by now the last one is held too
    node.terminate()
    for waiter in waiters:
        reply = waiter.read_reply()
        assert reply.json == {"revision": 1, "final": True}
        assert reply.header("Connection") == "close"
    assert node.process.wait(20) == 0


def test_busy_subject_does_not_run_the_request_for_every_change(start_node: StartNode) -> None:
    """A waiter whose view sees nothing new is run again at most every tenth of a second."""
    node = start_node()
    begin = time.monotonic()
    poll(node, revision=1_000_000)
    eventually(lambda: node.state("calls"))
    for _ in range(100):
        node.get("/change?hint=1")
    eventually(lambda: node.get("/change?hint=1") and node.state("calls") > 2)
    assert node.state("calls") <= 5 + 10 * (time.monotonic() - begin)


async def test_outage_is_logged_when_it_begins_and_when_it_ends_however_often_is_polled(monkeypatch, caplog) -> None:
    """Each poll once left a traceback, every 1.25 s for as long as the database was away."""
    monkeypatch.setattr("orbit_project.serving.front.long_polls.POLL_SECONDS", 0.01)
    caplog.set_level("INFO", "orbit.serving")
    wait = parse_wait('{"kind": "task", "task_id": "t", "revision": 1, "wait_ms": 20000}')
    away = OperationalError(2006, "gone")
    changed = Mock(side_effect=[away, away, set(), set(), {wait.key}])
    pool = BoundedPool("p", threads=1, waiting_max=1)
    assert await LongPolls(pool, changed).hold(wait, caller="a", arrived_at=time.monotonic()) is False
    pool.close(wait_seconds=10)
    assert [record.msg["event"] for record in caplog.records] == [
        "change detection for long polls failed: the database is not responding",
        "change detection for long polls has recovered",
    ]
