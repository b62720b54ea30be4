"""`run_task_now()`, `run_tasks_now()` and their commands, against a real node and the in-memory Orbit."""

import secrets

import pytest

from orbit_sdk import OrbitClient, TaskState, errors
from orbit_sdk.cli.root import run
from tests.sdk.fake_api import a_task
from tests.support.waiting import eventually


def delayed(client: OrbitClient, queue: str) -> str:
    return client.submit_task(secrets.token_hex(8), a_task(queue, delay_ms=3_600_000)).task_id


def test_the_client_makes_delayed_tasks_due(either_orbit: OrbitClient) -> None:
    client, queue = either_orbit, either_orbit.create_queue(f"sdk-{secrets.token_hex(6)}").name
    first = delayed(client, queue)
    assert client.run_tasks_now(queue=queue).matched == 0
    counted = client.run_tasks_now(queue=queue, delayed=True, dry_run=True)
    assert (counted.matched, counted.made_due) == (1, 0)
    assert client.run_tasks_now(queue=queue, delayed=True, as_of=counted.as_of).made_due == 1

    second = delayed(client, queue)
    with pytest.raises(errors.RevisionConflict):
        client.run_task_now(second, "7")
    client.run_task_now(second, "1")

    eventually(lambda: {client.get_task(one).state for one in (first, second)} == {TaskState.READY})
    with pytest.raises(errors.FailedPrecondition, match="this one is CANCELED"):
        client.run_task_now(first, client.cancel_task(first, "1").revision)


def test_the_commands(node, orbit: OrbitClient, queue: str, monkeypatch, capsys) -> None:
    monkeypatch.setenv("ORBIT_URL", node.url)
    monkeypatch.setenv("ORBIT_CREDENTIALS_FILE", str(node.aged.path))
    first, _second = delayed(orbit, queue), delayed(orbit, queue)
    command = ["task", "run-all-now", "--delayed", "--queue", orbit.credentials.queue_id(queue)]

    assert run(command) == 2
    assert run([*command, "--dry-run"]) == run(["task", "run-now", first]) == run([*command, "--yes"]) == 0

    assert capsys.readouterr().out == f"2 tasks would be made due\n{first} is due now\n1 task matched: 1 made due\n"
    assert run([word for word in (*command, "--yes") if word != "--delayed"]) == 0
    assert "--delayed" in capsys.readouterr().err
