"""Django's usual servers: `runserver` is a complete node, and plain Daphne and WSGI point to `orbit_serve`."""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import httpx2
import pytest

from tests.support.api import Api
from tests.support.databases import Copy, connect, private_database
from tests.support.deadlines import expire_leases
from tests.support.fixtures import Site
from tests.support.ports import free_port
from tests.support.python import run_python
from tests.support.server import ROOT, ServerProcess, manage, orbit_environ
from tests.support.waiting import eventually
from tests.support.worker_sockets import WorkerSocket

pytestmark = pytest.mark.processes
SETTINGS = "from orbit_project.settings import *\nMIDDLEWARE.append('edited.middleware')\n"
MIDDLEWARE = "def middleware(get_response):\n    return get_response\n"


@pytest.fixture
def start(fresh_site: Site) -> Iterator[Callable[..., ServerProcess]]:
    """Starts `python COMMAND` in a process group of its own, and waits until it is ready on `{port}`."""
    started: list[subprocess.Popen[bytes]] = []

    def start(command: str, **settings: str) -> ServerProcess:
        server = ServerProcess(fresh_site.database_url)
        arguments = [sys.executable, *command.format(port=server.port).split()]
        environ = orbit_environ(fresh_site.database_url, **settings)
        with server.log.open("ab") as log:
            server.process = subprocess.Popen(arguments, env=environ, cwd=ROOT, stdout=log, stderr=log, process_group=0)
        started.append(server.process)
        eventually(server.is_ready_or_dead, 120, describe=server.log_tail)
        assert server.process.poll() is None, server.log_tail()
        return server

    yield start
    for process in started:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def node_states(site: Site) -> dict[str, str]:
    with contextlib.closing(connect(site.database_url)) as connection:
        cursor = connection.cursor()
        cursor.execute("SELECT node_id, state FROM orbit_node")
        return dict(cursor.fetchall())


def doctor(server: ServerProcess, site: Site) -> subprocess.CompletedProcess[str]:
    environ = {"ORBIT_URL": server.url, "ORBIT_TOKEN": site.aged.token}
    return run_python("-m", "orbit_sdk.cli", "doctor", env=environ, cwd=ROOT, timeout=120)


def save_until_reloaded(server: ServerProcess, file: Path, text: str) -> None:
    """The watcher misses a change that precedes its first look at the file."""
    notice = f"{file.name} changed, reloading"
    before = server.log.read_text().count(notice)
    file.write_text(text)
    eventually(lambda: server.log.read_text().count(notice) > before or file.touch(), 120, describe=server.log_tail)


@pytest.mark.slow
def test_runserver_reloads_past_an_error_and_serves_workers_and_periodic_jobs(start, fresh_site, tmp_path):
    (tmp_path / "own_settings.py").write_text(SETTINGS)
    (edited := tmp_path / "edited.py").write_text(MIDDLEWARE)
    server = start("manage.py runserver {port} --settings own_settings", PYTHONPATH=str(tmp_path))

    save_until_reloaded(server, edited, "def (")
    eventually(lambda: "SyntaxError" in server.log.read_text(), 120, describe=server.log_tail)
    save_until_reloaded(server, edited, MIDDLEWARE)
    eventually(lambda: server.readiness() == 200, 120, describe=server.log_tail)

    with Api(server.url, fresh_site.aged.token) as api:
        queue_id = api.make_queue()["queue_id"]
        for _ in range(2):
            api.submit(queue_id).expect(201)
        with WorkerSocket(server.websocket_url, api.token) as worker:
            worker.hello([queue_id], capacity=2)
            offers = worker.offers(2)
            worker.start(*offers)
            worker.finish(offers[0])
        expire_leases(fresh_site.database_url, queue_id)
        assert [api.task(offer["task"]["task_id"])["state"] for offer in offers] == ["SUCCEEDED", "UNKNOWN"]
    assert server.stop() == 0
    assert list(node_states(fresh_site).values()) == ["STOPPED"]


@pytest.mark.slow
def test_runserver_runs_beside_orbit_serve_with_the_same_settings(start, start_orbit_server, fresh_site):
    settings = {"ORBIT_NODE_ID": "orbit-1", "ORBIT_NODE_ADDR": f"127.0.0.1:{free_port()}"}
    node = start_orbit_server(**settings)
    flags = "--noreload --nothreading --nostatic --insecure --skip-checks"
    server = start("manage.py runserver localhost:{port} " + flags, **settings)

    with Api(node.url, node.aged.token) as api, WorkerSocket(server.websocket_url, api.token) as worker:
        queue_id = api.make_queue()["queue_id"]
        name = worker.hello([queue_id])["node_id"]
        assert api.submit(queue_id).data["task"]["task_id"] == worker.expect("offer")["task"]["task_id"]
    assert doctor(server, fresh_site).returncode == 0
    assert server.stop() == 0
    eventually(lambda: node_states(fresh_site) == {"orbit-1": "SERVING", name: "STOPPED"})

    clash = manage(fresh_site.database_url, "runserver", str(node.server.port), *flags.split(), check=False)
    assert (clash.returncode, "cannot listen on" in clash.stderr) == (1, True)


@pytest.mark.slow
def test_a_login_link_works_under_runserver_on_all_interfaces(start, fresh_site):
    server = start("manage.py runserver 0.0.0.0:{port} --noreload", ORBIT_DEBUG="1")
    link = manage(fresh_site.database_url, "orbit_login_link", "--url", server.url, ORBIT_DEBUG="1").stdout.strip()

    page = httpx2.get(link, follow_redirects=True, trust_env=False, timeout=120)

    assert (page.status_code, page.url.path) == (200, "/admin/")


@pytest.mark.slow
def test_runserver_on_a_copy_serves_the_api_and_runs_no_work(start, start_orbit_server, fresh_site):
    start_orbit_server().server.stop()
    with private_database("copy") as url:
        Copy.of(fresh_site.database_url).fill(url)
        server = start("manage.py runserver {port} --noreload", ORBIT_DATABASE_URL=url)

        with Api(server.url, fresh_site.aged.token) as api:
            api.submit(api.make_queue()["queue_id"]).expect(201)
            assert api.get("/readyz?roles").json["roles"] == ["admin", "api"]
        assert "orbit_confirm_copy" in server.log.read_text()
        server.stop()


@pytest.mark.slow
def test_plain_daphne_serves_http_and_names_orbit_serve(start, start_orbit_server, fresh_site):
    server = start("-m daphne -p {port} orbit_project.asgi:application")
    assert "orbit_serve" in server.log.read_text()

    with Api(server.url, fresh_site.aged.token) as api:
        api.submit(api.make_queue()["queue_id"]).expect(201)
    with WorkerSocket(server.websocket_url, fresh_site.aged.token) as worker:
        worker.send("hello")
        assert "orbit_serve" in worker.expect("error")["message"]
        assert worker.closed() == 4429

    alone = doctor(server, fresh_site)
    start_orbit_server()
    beside_a_node = doctor(server, fresh_site)
    assert (alone.returncode, beside_a_node.returncode) == (1, 0)
    assert "orbit_serve" in alone.stdout
    assert "orbit_serve" in beside_a_node.stdout


@pytest.mark.parametrize("path", ["/v1/workers/connect", "/v1/nodes/connect", "/v1/events/connect"])
def test_plain_wsgi_refuses_a_handshake_and_names_orbit_serve(client, path):
    response = client.get(path, headers={"Upgrade": "websocket", "Connection": "Upgrade"})

    assert response.status_code == 404
    assert "orbit_serve" in response.json()["error"]["message"]
