"""A server's restart fails neither a running task nor a handle's request."""

import re
import shutil
import signal
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from orbit_sdk import App, Config, Credentials, OrbitClient, SubmitTask, Worker
from tests.support.ports import free_port
from tests.support.server import ROOT
from tests.support.waiting import eventually

HAPROXY = shutil.which("haproxy") or shutil.which("/usr/sbin/haproxy")
pytestmark = pytest.mark.processes


@pytest.fixture
def task_at():
    """Returns a client of this URL, and an App task that no worker runs."""
    clients = []

    def connect(orbit, url):
        client = OrbitClient.from_credentials(Credentials.from_file(orbit.aged.path, url=url))
        clients.append(client)
        app = App(Config(credentials=client.credentials, default_queue="idle"), client=client)
        return client, app.task(name="idle")(lambda: None)

    yield connect
    for client in clients:
        client.close()


@pytest.mark.parametrize("outlasts_drain", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_running_task_uses_the_api_while_its_only_server_restarts(start_orbit_server, task_at, outlasts_drain):
    orbit = start_orbit_server(arguments=("--drain-timeout", "1" if outlasts_drain else "60"))
    client, idle = task_at(orbit, orbit.url)
    for name in ("idle", "parents"):
        client.create_queue(name)
    handle, started, may_continue, states = idle.delay(), threading.Event(), threading.Event(), []
    worker = Worker.from_credentials(client.credentials, queues=["parents"], drain_timeout=1)

    @worker.handler("parent")
    def parent(ctx, payload):
        started.set()
        assert may_continue.wait(60)
        handle.signal("go")
        states.extend([ctx.publish("child").task.state, idle.delay().state, handle.cancel().state])

    client.submit_task("parent", SubmitTask("parents", "parent", None))
    with worker:
        assert started.wait(60)
        orbit.server.signal(signal.SIGTERM)
        if outlasts_drain:
            assert orbit.server.process.wait(60) == 0
            may_continue.set()
            orbit.server.start()
        else:
            eventually(lambda: orbit.server.readiness() == 503)
            may_continue.set()
            assert orbit.server.process.wait(60) == 0
        assert eventually(lambda: states, 20) == ["READY", "READY", "CANCELED"]


@pytest.mark.slow
@pytest.mark.skipif(HAPROXY is None, reason="needs haproxy")
def test_handles_work_through_a_rolling_restart_behind_haproxy(start_orbit_server, task_at, tmp_path):
    nodes, port, done = [start_orbit_server(), start_orbit_server()], free_port(), threading.Event()
    config = re.sub("bind .*", f"bind 127.0.0.1:{port}", (ROOT / "docs/deploy/haproxy.cfg").read_text())
    config = re.sub(r"(server orbit-(\d)) .*", lambda m: f"{m[1]} 127.0.0.1:{nodes[int(m[2]) - 1].server.port}", config)
    path, log = tmp_path / "haproxy.cfg", tmp_path / "haproxy.log"
    path.write_text(config.replace("orbit.example.com", "127.0.0.1").replace("maxconn 8192", "maxconn 50"))
    task_at(nodes[0], nodes[0].url)[0].create_queue("idle")
    _, idle = task_at(nodes[0], f"http://127.0.0.1:{port}")

    def use_handles():
        while not done.is_set():
            handle = idle.delay()
            handle.signal("go")
            assert handle.state == "READY"
            assert handle.cancel().state == "CANCELED"

    with log.open("w") as output, ThreadPoolExecutor() as threads:
        proxy = subprocess.Popen([HAPROXY, "-db", "-f", path], stderr=output)
        try:
            idle.delay()  # It retries until the proxy listens.
            users = [threads.submit(use_handles) for _ in range(3)]
            for number, node in enumerate(nodes, 1):
                assert node.server.stop() == 0
                eventually(lambda number=number: f"orbit-{number} is DOWN" in log.read_text())
                node.server.start()
                eventually(lambda number=number: f"orbit-{number} is UP" in log.read_text())
            done.set()
            for user in users:
                user.result()
        finally:
            done.set()
            proxy.kill()
            proxy.wait()
