"""The worker in TypeScript: built with types from the published schema, then run against a node."""

import os
import shutil
import signal
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.api import Api
from tests.support.doc_examples import blocks
from tests.support.fixtures import RunningOrbit
from tests.support.server import ROOT, bootstrap
from tests.support.waiting import eventually

EXAMPLE = ROOT / "examples" / "node-worker"

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),  # npm installs and compiles, perhaps on a busy machine
    pytest.mark.skipif(shutil.which("npm") is None, reason="needs Node.js and npm"),
]


@pytest.fixture(scope="module")
def program() -> Path:
    for command in ("install --no-audit --no-fund --prefer-offline", "run build"):
        built = subprocess.run(["npm", *command.split()], cwd=EXAMPLE, capture_output=True, text=True, check=False)
        assert built.returncode == 0, built.stdout + built.stderr
    return EXAMPLE / "dist" / "worker.js"


def test_a_worker_in_typescript_renews_stops_on_cancel_and_drains(
    program: Path, start_orbit_server: Callable[..., RunningOrbit]
):
    orbit = start_orbit_server(
        ORBIT_LEASE_MS="8000", ORBIT_RESERVATION_MS="6000", ORBIT_SCAN_CYCLE_MS="500", ORBIT_FINISH_GRACE_MS="1000"
    )
    queue = ("--queue", "work")
    credentials = bootstrap(orbit.site.database_url, application="node", namespace="n", more=queue)
    environ = {**os.environ, "ORBIT_URL": orbit.url, "ORBIT_CREDENTIALS_FILE": str(credentials.path)}
    with Api(orbit.url, credentials.token) as api, subprocess.Popen(["node", program], env=environ) as worker:

        def submit(seconds: int) -> str:
            payload = {"order": 4711, "seconds": seconds}
            answer = api.submit(credentials.queues["work"], handler="invoice.render", payload=payload).expect(201)
            return str(answer.data["receipt"]["task_id"])

        def state(task_id: str) -> str:
            return str(api.task(task_id)["state"])

        try:
            longer_than_a_lease, endless = submit(10), submit(3600)
            eventually(lambda: state(longer_than_a_lease) == state(endless) == "RUNNING")
            api.post(f"/v1/tasks/{endless}:cancel", {"revision": api.task(endless)["revision"]}).expect(200)
            eventually(lambda: state(endless) == "CANCELED")
        finally:
            worker.send_signal(signal.SIGTERM)
        assert worker.wait(60) == 0
        assert state(longer_than_a_lease) == "SUCCEEDED"


def test_the_subscriber_of_the_http_tutorial_prints_depths_and_events(program: Path, orbit_server: RunningOrbit):
    queue = ("--queue", "work")
    credentials = bootstrap(orbit_server.site.database_url, application="subscriber", namespace="n", more=queue)
    environ = {**os.environ, "ORBIT_URL": orbit_server.url, "ORBIT_CREDENTIALS_FILE": str(credentials.path)}
    command = ["node", "--input-type=module", "--eval", *blocks("without-django/http.md", "js")]
    with (
        Api(orbit_server.url, credentials.token) as api,
        subprocess.Popen(command, cwd=EXAMPLE, env=environ, stdout=subprocess.PIPE, text=True) as subscriber,
    ):
        try:
            assert subscriber.stdout.readline() == "waiting: {}\n"
            task_id = api.submit(credentials.queues["work"]).data["task"]["task_id"]
            assert {subscriber.stdout.readline() for _ in range(2)} == {f"{task_id} READY\n", "waiting: { '0': 1 }\n"}
        finally:
            subscriber.kill()
