"""The worker in TypeScript: checked against types from the published schema, then run against a node."""

import os
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from orbit_sdk import OrbitClient, RetryPolicy, SubmitTask
from orbit_sdk.encoding.jsoncodec import decode
from tests.support.api import Api
from tests.support.doc_examples import blocks
from tests.support.fixtures import RunningOrbit
from tests.support.server import ROOT, bootstrap
from tests.support.waiting import eventually

EXAMPLE = ROOT / "examples" / "node-worker"
HANDLERS = ROOT / "tests" / "system" / "sources" / "node_handlers.mjs"
REFUSED_RESULTS = {"huge": "the limit is 1048576", "large": "result: must be at most", "circular": "circular"}

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),  # npm installs and compiles, perhaps on a busy machine
    pytest.mark.skipif(shutil.which("npm") is None, reason="needs Node.js and npm"),
]


@pytest.fixture(scope="module")
def program() -> Path:
    for command in ("install --no-audit --no-fund --prefer-offline", "run check"):
        built = subprocess.run(["npm", *command.split()], cwd=EXAMPLE, capture_output=True, text=True, check=False)
        assert built.returncode == 0, built.stdout + built.stderr
    return EXAMPLE / "worker.ts"


@pytest.fixture
def start_worker(program: Path) -> Iterator[Callable[..., subprocess.Popen]]:
    """Starts the example with the handlers in `node_handlers.mjs`."""
    workers = []

    def start(api: Api, queue_id: str, **settings: str) -> subprocess.Popen:
        environ = {**os.environ, "ORBIT_URL": api.url, "TOKEN": api.token, "QUEUE": queue_id, **settings}
        workers.append(subprocess.Popen(["node", HANDLERS, program.parent], env=environ))
        return workers[-1]

    yield start
    for worker in workers:
        worker.kill()
        worker.wait()


def submit(api: Api, queue_id: str, handler: str, retry: dict | None = None, **payload) -> str:
    options = {"retry": retry} if retry else {}
    return api.submit(queue_id, handler=handler, payload=payload, **options).expect(201).data["receipt"]["task_id"]


def reaches(api: Api, task_id: str, state: str) -> dict:
    eventually(lambda: api.task(task_id)["state"] == state, describe=lambda: api.task(task_id))
    return api.task(task_id)


def test_the_example_runs_the_task_of_the_tutorial_and_drains(program: Path, orbit_server: RunningOrbit):
    queue = ("--queue", "work")
    credentials = bootstrap(orbit_server.site.database_url, application="node", namespace="n", more=queue)
    queue_id = credentials.queues["work"]
    environ = {**os.environ, "ORBIT_URL": orbit_server.url, "ORBIT_CREDENTIALS_FILE": str(credentials.path)}
    with Api(orbit_server.url, credentials.token) as api, subprocess.Popen(["node", program], env=environ) as worker:
        try:
            short, endless = (submit(api, queue_id, "invoice.render", order=4711, seconds=n) for n in (0, 3600))
            assert reaches(api, short, "SUCCEEDED")["result"] == {"pdf": "4711.pdf"}
            assert "Rendering order 4711" in api.get(f"/v1/tasks/{short}/logs").expect(200).body.decode()
            assert eventually(lambda: api.task(endless).get("progress"))["message"] == "Writing 4711.pdf"
            worker.send_signal(signal.SIGTERM)
            api.post(f"/v1/tasks/{endless}:cancel", {"revision": api.task(endless)["revision"]}).expect(200)
            assert worker.wait(60) == 0
        finally:
            worker.kill()
        assert api.task(endless)["state"] == "CANCELED"


@pytest.mark.parametrize("stop", ["stop", "kill"])
def test_tasks_survive_a_restart_of_the_server(start_worker, start_orbit_server, tmp_path: Path, stop: str):
    orbit = start_orbit_server(arguments=("--drain-timeout", "0.2"), ORBIT_LEASE_MS="120000")
    with Api(orbit.url, orbit.aged.token) as api:
        queue_id = api.make_queue()["queue_id"]
        worker = start_worker(api, queue_id)
        gates = [tmp_path / "during", tmp_path / "after"]
        tasks = [submit(api, queue_id, "held", gate=str(gate)) for gate in gates]
        eventually(lambda: all(api.task(task_id).get("progress") for task_id in tasks))

    getattr(orbit.server, stop)()
    gates[0].touch()
    orbit.server.start()

    with Api(orbit.url, orbit.aged.token) as api:
        reaches(api, tasks[0], "SUCCEEDED")
        gates[1].touch()
        tasks.append(submit(api, queue_id, "held", gate=str(gates[1])))
        for task_id in tasks:
            assert reaches(api, task_id, "SUCCEEDED")["result"] == "done"
            assert api.get(f"/v1/tasks/{task_id}/logs").expect(200).body.count(b"released") == 1
    worker.send_signal(signal.SIGTERM)
    assert worker.wait(60) == 0


def test_a_retry_skips_a_recorded_step_and_a_bad_result_fails_only_its_task(start_worker, api: Api, tmp_path: Path):
    queue_id, ledger = api.make_queue()["queue_id"], tmp_path / "ledger"
    worker = start_worker(api, queue_id, DRAIN_TIMEOUT_MS="0")
    bystander = submit(api, queue_id, "held", gate=str(tmp_path / "never"))
    charge = submit(api, queue_id, "charge", retry={"mode": "SAFE", "initial_backoff_ms": 100}, ledger=str(ledger))
    refused = {submit(api, queue_id, name): why for name, why in REFUSED_RESULTS.items()}

    assert reaches(api, charge, "SUCCEEDED")["result"] == 7
    assert ledger.read_text() == "charged\n"
    for task_id, why in refused.items():
        assert why in reaches(api, task_id, "FAILED")["error"]["message"]
    assert api.task(bystander)["state"] == "RUNNING"

    worker.send_signal(signal.SIGTERM)
    worker.wait(60)
    assert b"DRAIN_EXPIRED" in api.get(f"/v1/tasks/{bystander}/attempts").expect(200).body


def test_numbers_keep_every_digit_in_payloads_steps_and_results(start_worker, api: Api):
    queue_id = api.make_queue()["queue_id"]
    start_worker(api, queue_id)
    payload = (
        '{"id":1234567890123456789,"edge":-9007199254740993,"fraction":0.12345678901234567890123,"huge":1e400,'
        '"tiny":1e-400,"small":2,"price":1.50,"tenth":0.10000000000000001}'
    )
    task = SubmitTask(queue_id, "numbers", decode(payload), retry=RetryPolicy.safe(2, initial_backoff_ms=100))
    with OrbitClient(api.url, api.token) as client:
        task_id = client.submit_task("numbers", task).task_id
        reaches(api, task_id, "SUCCEEDED")
        result = client.get_task(task_id).result

    assert result == {"payload": decode(payload), "recorded": decode(payload), "next": 1234567890123456790, "sum": 3.6}
    assert b"1234567890123456789 0.12345678901234567890123" in api.get(f"/v1/tasks/{task_id}/attempts").body


def test_it_renews_leases_and_reports_a_late_result(start_worker, start_orbit_server, tmp_path: Path):
    orbit = start_orbit_server(
        ORBIT_LEASE_MS="5000", ORBIT_RESERVATION_MS="4000", ORBIT_SCAN_CYCLE_MS="500", ORBIT_FINISH_GRACE_MS="1000"
    )
    with Api(orbit.url, orbit.aged.token) as api:
        queue_id, gate = api.make_queue()["queue_id"], tmp_path / "gate"
        worker = start_worker(api, queue_id)
        task_id = submit(api, queue_id, "held", gate=str(gate), ignoresSignal=True)
        eventually(lambda: api.task(task_id).get("progress"))
        time.sleep(7)  # longer than a lease
        assert api.task(task_id)["state"] == "RUNNING"

        worker.send_signal(signal.SIGSTOP)
        reaches(api, task_id, "UNKNOWN")
        gate.touch()
        worker.send_signal(signal.SIGCONT)
        assert reaches(api, task_id, "SUCCEEDED")["result"] == "done"


@pytest.mark.parametrize("prefix", ["/orbit", "/orbit/"])
def test_it_keeps_a_path_prefix_and_exits_if_its_token_is_refused(start_worker, prefix: str):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(60)
        with Api(f"http://127.0.0.1:{listener.getsockname()[1]}{prefix}", "revoked") as api:
            worker = start_worker(api, "0" * 32)
        with listener.accept()[0] as connection:
            assert connection.recv(4096).startswith(b"GET /orbit/v1/workers/connect ")
            connection.sendall(b"HTTP/1.1 401 Unauthorized\r\nContent-Length: 0\r\n\r\n")
            assert worker.wait(60) == 1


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
