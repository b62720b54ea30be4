"""`orbit worker --burst`."""

import os
import subprocess
import sys

import pytest

from tests.support.sdk.real_app import SECONDS
from tests.support.sdk.real_app import app as app
from tests.support.server import free_port

PROGRAM = """
import os
from orbit_sdk import App, Config
from orbit_sdk.worker.supervision import burst

burst.PATIENCE_SECONDS = float(os.environ["PATIENCE"])
app = App(Config(default_queue=os.environ["QUEUE"]))

@app.task(name="count")
def count(left):
    if left:
        count.delay(left - 1)
"""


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
