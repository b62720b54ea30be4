"""Tags in the client and the command line, against a real node and the in-memory Orbit."""

import json
import secrets
from typing import Any

import pytest

from orbit_sdk import OrbitClient, SubmitTask, errors
from orbit_sdk.cli.root import run
from orbit_sdk.testing import InMemoryOrbit
from orbit_sdk.worker.handling.handlers import Handlers


def a_key() -> str:
    return secrets.token_hex(8)


def test_the_client_finds_and_changes_the_tasks_of_a_tag(either_orbit: OrbitClient) -> None:
    client, queue, key, tag = either_orbit, either_orbit.create_queue(a_key()).name, a_key(), a_key()

    def submit(key: str, tags: Any, unique_key: str = "one") -> Any:
        task = SubmitTask(queue, "h", None, delay_ms=3_600_000, unique_key=unique_key, tags=tags)
        return client.submit_task(key, task).task

    task = submit(key, tag)
    assert submit(a_key(), [], "two").tags == ()
    assert task.tags == submit(key, ["repeated"]).tags == submit(a_key(), ["joined"]).tags == (tag,)
    assert client.run_tasks_now(tag=tag, delayed=True).made_due == 1
    assert [client.cancel_tasks(tag=one).canceled for one in (tag, "joined")] == [0, 1]
    replay = client.replay_task(a_key(), task.task_id)
    assert [one.task_id for one in client.list_tasks(tag=tag)] == [replay.task_id, task.task_id]


@pytest.mark.parametrize("tags", ["", 7, [7], b"a", {"order": 7}, ["a "], list("abcdefghijk")])
def test_invalid_tags_are_refused_before_sending(tags: Any) -> None:
    with pytest.raises(errors.InvalidRequest, match=r"task\.tags.* must "):
        SubmitTask("q", "h", None, tags=tags).members()


def test_an_empty_list_is_no_filter() -> None:
    with pytest.raises(errors.InvalidRequest, match="one string"):
        InMemoryOrbit().list_tasks(tag=[])


def test_a_child_in_memory_adds_to_its_parents_tags() -> None:
    orbit, handlers, seen = InMemoryOrbit(queues=["q"]), Handlers(), []

    def handle(ctx, is_parent):
        seen.append(ctx.tags)
        if is_parent:
            ctx.publish("h", False, tags="row:1")

    handlers.add(handle, name="h", version="v1")
    orbit.submit_task("k", SubmitTask("q", "h", True, tags=list("abcdefghij")))
    orbit.run_pending(handlers)
    assert seen == [tuple("abcdefghij"), (*"abcdefghij", "row:1")]

    for tag in "xy":
        orbit.become_unknown(last := orbit.submit_task(tag, SubmitTask("q", "h", None, tags=tag)).task_id)
    assert [task.task_id for task in orbit.list_unknown_tasks(tag="y")] == [last]


def test_the_commands(node, orbit: OrbitClient, queue: str, monkeypatch, capsys, tmp_path) -> None:
    def output(*words: str) -> str:
        assert run(list(words)) == 0
        return capsys.readouterr().out

    monkeypatch.setenv("ORBIT_URL", node.url)
    monkeypatch.setenv("ORBIT_CREDENTIALS_FILE", str(node.aged.path))
    tag, file, queue_id = a_key(), tmp_path / "task.json", orbit.credentials.queue_id(queue)
    file.write_text(json.dumps({"queue_id": queue_id, "handler": "h", "payload": 1, "delay_ms": 10**7, "tags": ["a"]}))
    other, tagged = (output("submit", "-f", str(file), "--key", a_key(), "--tag", one).split()[1] for one in ("b", tag))

    assert f"a, {tag}" in output("task", "show", tagged)
    listed = output("task", "list", "--tag", tag)
    assert tagged in listed and other not in listed
    assert "1 task matched" in output("task", "run-all-now", "--delayed", "--yes", "--tag", tag)
    assert run(["task", "cancel-all", "--yes", "--tag", tag, "--tag", "a"]) == 2
    assert "1 task matched" in output("task", "cancel-all", "--yes", "--tag", tag)
    orbit.cancel_task(other, "1")
    assert "1 of 1" in output("dlq", "replay", "--all", "--queue", queue_id, "--state", "canceled", "--tag", tag)
    assert run(["task", "reconcile-all", "--decision", "failed", "--reason", "r", "--yes", "--tag", tag]) == 1
