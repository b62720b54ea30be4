"""A session remembers why the server closed its connection."""

import contextlib

import pytest
from websockets.exceptions import ConnectionClosed

from tests.support.databases import connect
from tests.support.waiting import eventually
from tests.workers_app.nodes import Node, Worker


def stored(node: Node, worker: Worker) -> tuple:
    """The session's close code, close reason and connection."""
    with contextlib.closing(connect(node.running.site.database_url)) as connection:
        cursor = connection.cursor()
        cursor.execute(
            "SELECT close_code, close_reason, connection_id FROM orbit_worker_session"
            f" WHERE session_id = '{worker.welcome['session_id']}'"
        )
        return tuple(cursor.fetchone())


def closure(node: Node, worker: Worker) -> tuple[int, str]:
    eventually(lambda: stored(node, worker)[0])
    return stored(node, worker)[:2]


@pytest.mark.each_engine
@pytest.mark.parametrize(
    ("frame", "code", "reason"),
    [
        ('{"type":"heartbeat","seq":1,"😀":1}'.encode(), 4400, "is not a known field"),
        (b"x" * (1024 * 1024 + 1), 1009, "1048576"),
        (b"\xff", 1007, "not UTF-8"),
    ],
    ids=["invalid", "too large", "not text"],
)
def test_the_reason_outlasts_a_reconnect(node: Node, worker: Worker, frame: bytes, code: int, reason: str) -> None:
    with contextlib.suppress(ConnectionClosed):
        worker.connection.send(frame, text=True)
    assert worker.closed() == code
    node.resume(worker)
    stored_code, stored_reason = closure(node, worker)
    assert stored_code == code and reason in stored_reason


def test_a_refused_resume_is_noted_but_not_a_worker_that_leaves(node: Node, worker: Worker) -> None:
    worker.close()
    eventually(lambda: stored(node, worker) == (None, None, None))
    hello = {"protocol": 1, "worker_name": "w", "capacity": 1, "handlers": [{"handler": "h", "handler_version": "1"}]}
    node.socket().send("hello", **hello, queues=["missing"], session_id=worker.welcome["session_id"])
    assert closure(node, worker) == (4403, "no such queue: missing")
