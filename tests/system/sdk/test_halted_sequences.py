"""Halted sequences in the client and the command line."""

import json
import secrets

from orbit_sdk import OrbitClient, SubmitTask
from orbit_sdk.cli.root import run
from orbit_sdk.testing import InMemoryOrbit
from tests.support.worker_sockets import WorkerSocket, held


def test_the_in_memory_orbit_lists_a_halt_and_its_tasks() -> None:
    orbit = InMemoryOrbit(queues=["q"])
    head, behind = (orbit.submit_task(key, SubmitTask("q", "h", None, sequence_key="a")).task_id for key in "12")
    orbit.become_unknown(head)
    orbit.reconcile_task(head, orbit.get_task(head).revision, "FAILED", "checked")
    (halt,) = orbit.list_halted_sequences()
    assert (halt.sequence_key, halt.head.task_id, halt.waiting) == ("a", head, 1)

    replay = orbit.replay_task("3", head).task_id
    assert [task.task_id for task in orbit.list_tasks(in_sequence="a")] == [replay, behind]
    assert list(orbit.list_halted_sequences()) == []


def test_the_commands(node, orbit: OrbitClient, queue: str, monkeypatch, capsys, tmp_path) -> None:
    def output(*words: str) -> str:
        assert run(list(words)) == 0
        return capsys.readouterr().out

    monkeypatch.setenv("ORBIT_URL", node.url)
    monkeypatch.setenv("ORBIT_CREDENTIALS_FILE", str(node.aged.path))
    key, file, queue_id = secrets.token_hex(8), tmp_path / "task.json", orbit.credentials.queue_id(queue)
    file.write_text(json.dumps({"queue_id": queue_id, "handler": "h", "payload": 1}))
    submit = ("submit", "-f", str(file), "--sequence-key", key, "--sequence-on-failure")
    head, behind = (output(*submit, choice, "--key", key + choice).split()[1] for choice in ("halt", "continue"))
    assert run([*submit, "skip", "--key", key]) == 2
    with WorkerSocket(node.url.replace("http", "ws"), node.aged.token) as worker:
        worker.hello([queue_id], handlers=[("h", "v1")], capacity=1)
        attempt = held(*worker.offers(1))
        worker.request("start", items=[attempt])
        worker.request("finish", items=[{**attempt, "outcome": "FAILED", "error": {"code": "BAD", "message": "no"}}])

    assert f"{key}\t1\t" in output("sequence", "halted")
    assert [line.split()[0] for line in output("sequence", "show", key).splitlines()] == ["task", head, behind]
    shown = output("task", "show", behind)
    assert head in shown and f"{key} (continues if this task fails)" in shown
    output("task", "dismiss", head, "--reason", "Applied by hand")
    assert key not in output("sequence", "halted")


def test_the_in_memory_orbit_lends_a_unique_key_to_the_replay_of_a_head() -> None:
    orbit, call = InMemoryOrbit(queues=["q"]), SubmitTask("q", "h", None, sequence_key="a", unique_key="u")
    head = orbit.submit_task("1", call).task_id
    orbit.become_unknown(head)
    orbit.reconcile_task(head, orbit.get_task(head).revision, "FAILED", "checked")
    behind = orbit.submit_task("2", call).task_id

    replay = orbit.replay_task("3", head).task_id
    assert [task.task_id for task in orbit.list_tasks(in_sequence="a")] == [replay, behind]
    assert orbit.submit_task("4", call).task_id == behind
