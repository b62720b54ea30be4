"""A client that was used before a fork, as under `gunicorn --preload`, is used by parent and children at once."""

import json

import pytest

from orbit_sdk import OrbitClient
from tests.sdk.shell import Shell
from tests.support.programs import program_source

PROGRAM = program_source(__file__, "forks_program")


@pytest.mark.slow
@pytest.mark.parametrize("submit", ["with_app", "with_async_client"])
def test_every_process_gets_the_answers_to_its_own_requests(orbit_server, tmp_path, submit):
    shell = Shell.in_new_namespace(tmp_path, orbit_server, "work")

    shell.python(shell.write("program.py", PROGRAM), submit)

    sent = {
        value: task_id for file in tmp_path.glob("*.ids") for value, task_id in json.loads(file.read_text()).items()
    }
    with OrbitClient.from_credentials_file(tmp_path / "orbit.json", url=orbit_server.url) as client:
        stored = {client.get_task(task_id).payload["args"][0]: task_id for task_id in sent.values()}
    assert len(sent) == 125 and stored == sent
