"""`orbit worker --burst`."""

import os
import subprocess
import sys

import pytest

from tests.support.programs import program_source
from tests.support.sdk.real_app import SECONDS
from tests.support.sdk.real_app import app as app
from tests.support.server import free_port

PROGRAM = program_source(__file__, "burst_program")


def run_burst(folder, orbit_server, **environ):
    (folder / "counting.py").write_text(PROGRAM)
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("ORBIT_", "DJANGO_"))}
    environ = {**inherited, "ORBIT_CREDENTIALS_FILE": str(orbit_server.strict.path), **environ}
    command = [sys.executable, "-m", "orbit_sdk.cli", "worker", "counting:app", "--burst"]
    return subprocess.run(
        command, cwd=folder, env=environ, capture_output=True, text=True, timeout=SECONDS, check=False
    )


@pytest.mark.smoke
def test_it_exits_after_the_tasks_that_tasks_enqueue(app, orbit_server, tmp_path):
    app.ensure_queues()
    queue = app.config.default_queue
    app.task(name="count")(lambda left: None).delay(3)

    done = run_burst(tmp_path, orbit_server, ORBIT_URL=orbit_server.url, QUEUE=queue, PATIENCE="60")

    assert done.returncode == 0, done.stderr
    assert [task.state for task in app.client.list_tasks(queue=queue)] == ["SUCCEEDED"] * 4


def test_it_fails_if_orbit_stays_unreachable(orbit_server, tmp_path):
    done = run_burst(tmp_path, orbit_server, ORBIT_URL=f"http://127.0.0.1:{free_port()}", QUEUE="a" * 32, PATIENCE="0")

    assert done.returncode == 1, done.stderr
    assert "--burst has given up" in done.stderr
