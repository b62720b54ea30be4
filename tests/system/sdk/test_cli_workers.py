"""`orbit workers`, against a server."""

import json

from orbit_sdk import OrbitClient
from orbit_sdk.cli.root import run
from orbit_sdk.testing import InMemoryOrbit
from tests.support.worker_sockets import WorkerSocket


def test_a_connected_worker_is_listed_and_drained(node, orbit: OrbitClient, queue: str, monkeypatch, capsys) -> None:
    def output(*words: str) -> str:
        assert run(list(words)) == 0
        return capsys.readouterr().out

    monkeypatch.setenv("ORBIT_URL", node.url)
    monkeypatch.setenv("ORBIT_CREDENTIALS_FILE", str(node.aged.path))
    with WorkerSocket(node.url.replace("http", "ws"), node.aged.token) as worker:
        worker.hello([orbit.credentials.queue_id(queue)], handlers=[("h", "v1")], capacity=2, sdk="example/1 app/7")
        session_id = worker.welcome["session_id"]
        row = output("workers", "list", "--queue", queue).splitlines()[1].split("\t")
        assert [row[0], *row[2:]] == [session_id, "active", "0 / 2", "7", queue, "h@v1", "example/1"]
        assert json.loads(output("--json", "workers", "list", "--queue", queue, "--app-version", "8"))["items"] == []

        assert "is draining" in output("workers", "drain", session_id, "--reason", "moving")
        worker.expect("drain")


def test_the_in_memory_orbit_has_no_workers() -> None:
    assert list(InMemoryOrbit(queues=["q"]).list_workers()) == []
