"""The clients take a task's reference in place of its ID, with a real node and with the in-memory Orbit."""

import asyncio
import secrets
from pathlib import Path

import pytest

from orbit_sdk import AsyncOrbitClient, OrbitClient, TaskState, errors
from orbit_sdk.client.answers import one
from orbit_sdk.encoding.names import reference_of
from orbit_sdk.encoding.wire import Answer
from orbit_sdk.models.tasks import Receipt, Task
from tests.sdk.fake_api import a_task
from tests.sdk.shell import ORBIT, Shell
from tests.support.fixtures import RunningOrbit


@pytest.fixture
def orbit(either_orbit: OrbitClient) -> OrbitClient:
    return either_orbit


def test_a_task_is_read_and_changed_by_its_reference(orbit: OrbitClient, queue: str) -> None:
    key = secrets.token_hex(8)
    reference = reference_of(key)
    with pytest.raises(errors.NotFound):
        orbit.get_task(reference)
    task_id = orbit.submit_task(key, a_task(queue)).task_id

    assert orbit.get_task(reference).task_id == task_id
    signaled = orbit.signal_task(key, reference, "approved")
    assert [step.name for step in orbit.task_steps(reference)] == ["signal:approved"]
    assert orbit.cancel_task(reference, signaled.revision).task_id == task_id
    assert orbit.wait_task(reference, timeout=10).state is TaskState.CANCELED
    assert list(orbit.task_events(reference, page_size=1)) == list(orbit.task_events(task_id))
    assert orbit.replay_task(key, reference).task.replayed_from == task_id


def test_the_command_and_the_async_client_take_a_reference(node: RunningOrbit, tmp_path: Path) -> None:
    shell, reference = Shell.in_new_namespace(tmp_path, node, "email"), reference_of("order-7")
    with OrbitClient.from_credentials_file(tmp_path / "orbit.json", url=node.url) as client:
        task_id = client.submit_task("order-7", a_task("email")).task_id

    async def read() -> Task:
        async with AsyncOrbitClient.from_credentials_file(tmp_path / "orbit.json", url=node.url) as client:
            return await client.get_task(reference)

    assert shell.python(*ORBIT, "task", "cancel", reference) == f"{task_id} CANCELED\n"
    assert asyncio.run(read()).state is TaskState.CANCELED


@pytest.mark.parametrize("resolved", [{"reference": "c" * 32, "task_id": "b" * 32}, {"reference": "a" * 32}, None])
def test_a_response_about_another_task_is_refused(resolved: dict[str, str] | None) -> None:
    times = {"created_at": "2030-01-01T00:00:00Z"}
    receipt = {"task_id": "b" * 32, "queue_id": "d" * 32, "revision": "1", "deduplicated": False, **times}
    answer = Answer(200, "e" * 32, {"receipt": receipt, "resolved": resolved})

    with pytest.raises(errors.UnverifiableResponse, match="was requested"):
        one(Receipt, "receipt", task_id="a" * 32)(answer)
