"""Clients recognize a real node's refusal of their token, and switch to the rotated one."""

import asyncio
import json
import secrets
from dataclasses import dataclass
from pathlib import Path

import pytest

from orbit_sdk import AsyncOrbitClient, OrbitClient, SubmitTask
from orbit_sdk.errors import Unauthenticated
from tests.support.fixtures import RunningOrbit


@dataclass
class Credential:
    """A credential of the test's own, because the node is shared with other tests."""

    node: RunningOrbit
    path: Path

    def rotate(self):
        """Rotates it as the guide says, revokes the old token, and returns the new file."""
        old_id, new_file = json.loads(self.path.read_text())["credential_id"], self.path.with_name("new.json")
        self.node.command("orbit_credential", "rotate", old_id, "--overlap=3600", f"--output={new_file}")
        self.node.command("orbit_credential", "revoke", old_id)
        return new_file


@pytest.fixture
def credential(node, queue, tmp_path):
    path = tmp_path / "credentials.json"
    owner = ("--application=tests", "--namespace=aged")
    node.command("orbit_credential", "issue", *owner, "--actions=tasks:submit,tasks:read", f"--output={path}")
    return Credential(node, path)


@pytest.mark.smoke
def test_a_client_is_refused_only_until_its_file_has_the_new_token(node, queue, credential):
    task, key = SubmitTask(queue, "unhandled", None), secrets.token_hex()
    with OrbitClient.from_credentials_file(credential.path, url=node.url) as client:
        first = client.submit_task(key, task)
        new_file = credential.rotate()
        with pytest.raises(Unauthenticated):
            client.submit_task(key, task)

        new_file.replace(credential.path)

        assert client.submit_task(key, task).task_id == first.task_id
        assert client.credentials.token == json.loads(credential.path.read_text())["token"]


async def test_an_async_client_switches_too(node, queue, credential):
    async with AsyncOrbitClient.from_credentials_file(credential.path, url=node.url) as client:
        receipt = await client.submit_task(secrets.token_hex(), SubmitTask(queue, "unhandled", None))
        await asyncio.to_thread(lambda: credential.rotate().replace(credential.path))

        assert (await client.get_task(receipt.task_id)).task_id == receipt.task_id
