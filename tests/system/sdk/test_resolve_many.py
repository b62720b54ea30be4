"""`list_unknown_tasks()`, `reconcile_tasks()` and their commands, against a real node and the in-memory Orbit."""

import asyncio
import json
import secrets
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from orbit_sdk import OrbitClient, ReconcileResult, SubmitTask, Worker, errors
from orbit_sdk.cli.commands import unknown
from orbit_sdk.cli.root import run
from orbit_sdk.client import bulk
from orbit_sdk.testing import InMemoryOrbit
from tests.sdk.fake_api import a_task
from tests.support.sdk.silent_bank import time_out

FAIL_ALL = ["task", "reconcile-all", "--decision", "FAILED", "--reason", "checked", "--yes"]


@pytest.fixture
def make_unknown(request: pytest.FixtureRequest) -> Callable[..., list[str]]:
    def make(client: OrbitClient, queue: str, count: int) -> list[str]:
        task = a_task(queue)
        task_ids = [client.submit_task(secrets.token_hex(8), task).task_id for _ in range(count)]
        if isinstance(client, InMemoryOrbit):
            for task_id in task_ids:
                client.become_unknown(task_id)
            return task_ids
        with request.getfixturevalue("connect_worker")() as worker:
            handlers = [(task.handler, task.handler_version)]
            worker.hello([client.credentials.queue_id(queue)], handlers=handlers, capacity=count)
            for offer in worker.offers(count):
                worker.start(offer)
                worker.finish(offer, "UNKNOWN", error={"code": "NO_ANSWER", "message": "the bank did not answer"})
        return task_ids

    return make


def test_the_client_resolves_a_selection_and_lists_what_changed(either_orbit: OrbitClient, make_unknown, monkeypatch):
    monkeypatch.setattr(bulk, "REQUEST_TASKS_MAX", 2)
    client, queue = either_orbit, either_orbit.create_queue(f"sdk-{secrets.token_hex(6)}").name
    changed, *others = make_unknown(client, queue, 3)
    (incident_id,) = {task.incident_id for task in client.list_unknown_tasks(queue=queue)}
    listed = client.list_unknown_tasks(queue=queue, incident_id=incident_id, page_size=2)
    seen = {task.task_id: task.revision for task in listed}
    client.reconcile_task(changed, seen[changed], "SUCCEEDED", "seen at the bank")

    result = client.reconcile_tasks(seen, "FAILED", "not at the bank")

    assert list(result.resolved) == others
    assert [(task.task_id, task.code) for task in result.skipped] == [(changed, "REVISION_CONFLICT")]
    assert {client.get_task(task_id).error.code for task_id in others} == {"RECONCILED_AS_FAILED"}
    assert client.reconcile_tasks(seen, "FAILED", "not at the bank") == result
    with pytest.raises(errors.InvalidArgument):
        client.reconcile_tasks(seen, "FAILED", "")


def test_the_async_client_checks_the_whole_selection_first(make_unknown):
    memory = InMemoryOrbit(queues=["mail"])
    task_ids, client = make_unknown(memory, "mail", 2), memory.as_async()

    async def resolve() -> ReconcileResult:
        seen = {task.task_id: task.revision async for task in client.list_unknown_tasks()}
        for revisions, decision in ((seen, "CONTINUE"), (list(seen), "FAILED"), (seen | {"0" * 32: 1}, "FAILED")):
            with pytest.raises(errors.InvalidRequest):
                await client.reconcile_tasks(revisions, decision, "checked")
        return await client.reconcile_tasks(seen, "RETRY", "checked")

    assert asyncio.run(resolve()) == ReconcileResult(tuple(task_ids), ())


def test_the_command_resolves_only_what_was_confirmed(node, orbit, queue: str, make_unknown, monkeypatch, capsys):
    monkeypatch.setenv("ORBIT_URL", node.url)
    monkeypatch.setenv("ORBIT_CREDENTIALS_FILE", str(node.aged.path))
    changed, confirmed = make_unknown(orbit, queue, 2)
    command, later = ["task", "reconcile-all", "--decision", "succeeded", "--reason", "checked"], []
    assert run([*command, "--yes"]) == run([*command, "--queue", queue]) == 2
    assert run([*command, "--queue", queue, "--dry-run"]) == 0
    assert "\t2\tREPORTED\t" in capsys.readouterr().out

    def confirm_slowly(question: str, **options: Any) -> bool:
        orbit.reconcile_task(changed, orbit.get_task(changed).revision, "FAILED", "by a colleague")
        later.extend(make_unknown(orbit, queue, 1))
        return question == "Resolve 2 tasks as SUCCEEDED?"

    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    monkeypatch.setattr(unknown, "confirm", confirm_slowly)
    assert run([*command, "--queue", queue]) == 1
    assert f"{changed} skipped: the task changed after it was selected\n1 resolved" in capsys.readouterr().out
    assert orbit.get_task(confirmed).state == "SUCCEEDED"

    assert run(["--json", "task", "unknown", "--queue", queue]) == 0
    assert [task["task_id"] for task in json.loads(capsys.readouterr().out)["items"]] == later
    assert run(["--json", *command, *later, "--yes"]) == 0
    assert json.loads(capsys.readouterr().out) == {"resolved": later, "skipped": []}


@pytest.fixture
def undecided(monkeypatch) -> InMemoryOrbit:
    """The command's Orbit, with one task whose reconcile function has no answer yet."""
    memory = InMemoryOrbit(queues=["q"])
    monkeypatch.setattr(type(unknown.invocation), "client", property(lambda invocation: memory))
    worker = Worker.from_credentials(memory.credentials, queues=["q"])
    worker.handler("shop.charge", reconcile=lambda ctx, order: None)(time_out)
    memory.submit_task("k", SubmitTask("q", "shop.charge", 7))
    memory.run_pending(worker)
    return memory


@pytest.mark.parametrize("mistyped", [["--handler", "charge"], ["--incident", "0" * 32, "--dry-run"]])
def test_a_filter_that_matches_nothing_is_reported(undecided, capsys, mistyped):
    assert run([*FAIL_ALL, *mistyped]) == 1
    out, err = capsys.readouterr()
    assert not out and "nothing matched the filters. Handlers with UNKNOWN tasks: shop.charge (1)." in err
    assert run(["--json", *FAIL_ALL, *mistyped]) == 1
    assert not any(json.loads(capsys.readouterr().out).values())


def test_a_task_that_resolves_itself_is_decided_only_on_request(undecided, capsys):
    assert run([*FAIL_ALL, "--all"]) == 1
    assert "pass --include-automatic" in capsys.readouterr().out
    (task,) = undecided.list_unknown_tasks()

    assert run([*FAIL_ALL, "--all", "--include-automatic"]) == 0
    assert undecided.get_task(task.task_id).state == "FAILED"
    assert run([*FAIL_ALL, "--all"]) == 0


def test_the_question_leaves_out_the_tasks_that_will_be_skipped(node, orbit, queue, make_unknown, monkeypatch, capsys):
    monkeypatch.setenv("ORBIT_URL", node.url)
    monkeypatch.setenv("ORBIT_CREDENTIALS_FILE", str(node.aged.path))
    make_unknown(orbit, queue, 3)
    plain, interrupted, automatic = orbit.list_unknown_tasks(queue=queue)
    listed, questions = [plain, replace(interrupted, has_open_step=True), replace(automatic, needs_operator=False)], []
    monkeypatch.setattr(OrbitClient, "list_unknown_tasks", lambda self, **filters: listed)
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    monkeypatch.setattr(unknown, "confirm", lambda question, err: questions.append(question))

    assert run(["task", "reconcile-all", "--all", "--decision", "succeeded", "--reason", "checked"]) == 1

    assert questions == ["Resolve 1 task as SUCCEEDED?"]
    assert f"{automatic.task_id} would be skipped" in capsys.readouterr().err
    orbit.reconcile_tasks({task.task_id: task.revision for task in listed}, "SUCCEEDED", "other tests share the node")
