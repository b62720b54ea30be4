"""`cancel_tasks()` and `orbit task cancel-all`, against a real node and the in-memory Orbit."""

import asyncio
import json
import secrets
from typing import Any

import pytest

from orbit_sdk import BatchItem, OrbitClient, TaskState, errors
from orbit_sdk.cli.commands import bulk
from orbit_sdk.cli.root import run
from orbit_sdk.client.transport import HttpTransport
from orbit_sdk.testing import InMemoryOrbit
from tests.sdk.fake_api import a_task
from tests.support.sdk.in_process import client_of
from tests.tasks_app import factories as f


def submit(client: OrbitClient, queue: str, **fields: Any) -> str:
    return client.submit_task(secrets.token_hex(8), a_task(queue, **fields)).task_id


def canceled(client: OrbitClient, queue: str) -> set[str]:
    return {task.task_id for task in client.list_tasks(queue=queue, states=[TaskState.CANCELED])}


def test_the_client_counts_and_cancels_the_matching_tasks(either_orbit: OrbitClient) -> None:
    client, queue = either_orbit, either_orbit.create_queue(f"sdk-{secrets.token_hex(6)}").name
    matching = {submit(client, queue, priority=3), submit(client, queue, priority=3, delay_ms=60_000)}
    submit(client, queue, priority=4)

    counted = client.cancel_tasks(queue=queue, priority=3, dry_run=True)
    assert (counted.matched, counted.canceled) == (2, 0) and not canceled(client, queue)
    submit(client, queue, priority=3)
    result = client.cancel_tasks(queue=queue, priority=3, created_to=counted.created_to, reason="bad import")

    assert (result.matched, result.canceled, result.refused) == (2, 2, ())
    assert canceled(client, queue) == matching
    with pytest.raises(errors.InvalidArgument):
        client.cancel_tasks(queue=queue, states=[TaskState.FAILED])


def test_the_client_continues_beyond_one_request(orbit: OrbitClient, queue: str) -> None:
    for batch in range(16):
        orbit.submit_tasks([BatchItem(f"{queue}-{batch}-{n}", a_task(queue)) for n in range(32)])
    assert orbit.cancel_tasks(queue=queue).canceled == 512


def test_the_async_client_needs_a_filter_or_all_tasks() -> None:
    memory = InMemoryOrbit(queues=["mail"])
    task_id = submit(memory, "mail")
    for nothing in ({}, {"children": True}, {"states": []}):
        with pytest.raises(errors.InvalidRequest):
            asyncio.run(memory.as_async().cancel_tasks(**nothing))
    assert asyncio.run(memory.as_async().cancel_tasks(all_tasks=True)).canceled == 1
    assert canceled(memory, "mail") == {task_id}


def test_the_command_says_that_an_interrupted_run_is_partly_done(node, monkeypatch, capsys) -> None:
    def lose_connection(*arguments: Any, **options: Any) -> None:
        raise errors.ConnectionLost("the connection was closed")

    monkeypatch.setenv("ORBIT_URL", node.url)
    monkeypatch.setenv("ORBIT_CREDENTIALS_FILE", str(node.aged.path))
    monkeypatch.setattr(OrbitClient, "cancel_tasks", lose_connection)
    assert run(["task", "cancel-all", "--all", "--yes"]) == 3
    assert "run the command again" in capsys.readouterr().err


def test_the_command_cancels_only_what_was_confirmed(node, orbit: OrbitClient, queue: str, monkeypatch, capsys) -> None:
    monkeypatch.setenv("ORBIT_URL", node.url)
    monkeypatch.setenv("ORBIT_CREDENTIALS_FILE", str(node.aged.path))
    confirmed = {submit(orbit, queue), submit(orbit, queue)}
    command = ["task", "cancel-all", "--queue", orbit.credentials.queue_id(queue)]

    assert run(["task", "cancel-all", "--yes"]) == run(command) == 2
    assert run([*command, "--yes", "--created-to", "2026-12-27 08:30"]) == 2
    assert run([*command, "--dry-run"]) == 0
    assert capsys.readouterr().out == "2 tasks would be canceled\n"
    monkeypatch.setattr(bulk, "_can_ask", lambda: True)
    monkeypatch.setattr(bulk, "confirm", lambda question, err: False)
    assert run(command) == 1 and not canceled(orbit, queue)

    monkeypatch.setattr(bulk, "confirm", lambda question, err: submit(orbit, queue))
    assert run(command) == 0 and canceled(orbit, queue) == confirmed
    assert capsys.readouterr().out == "2 tasks matched: 2 canceled\n"
    assert run(["--json", *command, "--yes"]) == 0
    assert json.loads(capsys.readouterr().out)["canceled"] == 1


def test_a_dry_run_states_the_effects_that_its_count_leaves_out(node, orbit, queue: str, monkeypatch, capsys) -> None:
    monkeypatch.setenv("ORBIT_URL", node.url)
    monkeypatch.setenv("ORBIT_CREDENTIALS_FILE", str(node.aged.path))
    for options, expected in {
        "--all --children": {"descendants", "outbox", "running"},
        "--state READY --no-children": {"outbox"},
        "--state RUNNING --no-tree": {"running"},
        f"--parent {submit(orbit, queue)}": {"descendants", "running"},
    }.items():
        assert run(["task", "cancel-all", "--dry-run", *options.split()]) == 0
        assert {"descendants", "outbox", "running"}.intersection(capsys.readouterr().err.split()) == expected


@pytest.mark.parametrize("command", ["cancel", "cancel-all"])
def test_the_commands_stop_a_whole_tree(tenant, transactional_db, monkeypatch, command: str) -> None:
    client, transport = client_of(tenant)
    monkeypatch.setattr(HttpTransport, "send", transport.send)
    monkeypatch.setenv("ORBIT_URL", client.credentials.url)
    monkeypatch.setenv("ORBIT_TOKEN", tenant.token)
    parent = f.running(tenant)
    target = [f.id_of(parent)] if command == "cancel" else ["--all", "--yes"]

    assert run(["task", "cancel", f.id_of(parent), "--tree", "--revision", "1"]) == 1
    assert run(["task", command, *target]) == 0

    assert f.state(f.submit_child(tenant, parent)) == "CANCELED"
