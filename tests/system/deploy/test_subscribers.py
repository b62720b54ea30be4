"""Subscribers with several servers, the manual's proxies, a drain and a server's limits."""

import os
import shutil
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from itertools import islice
from pathlib import Path

import pytest
from websockets.exceptions import ConnectionClosed, InvalidStatus

from orbit_sdk import Credentials, OrbitClient
from tasks_app.models import Event
from tests.support.api import Api
from tests.support.certificates import CertificateAuthority
from tests.support.doc_examples import DOCS, blocks
from tests.support.metrics_token import SCRAPER
from tests.support.ports import free_port
from tests.support.server import ServerProcess
from tests.support.serving.subscribers import receive, subscribe
from tests.support.waiting import eventually
from tests.tasks_app.factories import make_tenant, submit, submit_many
from tests.workers_app.nodes import Node

pytestmark = [pytest.mark.slow, pytest.mark.each_engine]

HAPROXY, NGINX = (shutil.which(name) or shutil.which(f"/usr/sbin/{name}") for name in ("haproxy", "nginx"))


def server(**options) -> ServerProcess:
    return ServerProcess(os.environ["ORBIT_DATABASE_URL"], arguments=("--roles", "api"), **options)


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def listening(port: int, *command) -> Iterator[None]:
    with subprocess.Popen(command) as process:
        try:
            eventually(lambda: is_listening(port))
            yield
        finally:
            process.kill()


@contextmanager
def haproxy(folder: Path, pem: Path, first: ServerProcess, second: ServerProcess) -> Iterator[str]:
    port, config = free_port(), (DOCS / "deploy/haproxy.cfg").read_text()
    for old, new in {
        "bind :443": f"bind 127.0.0.1:{port}",
        "maxconn 8192": "maxconn 100",
        "/etc/haproxy/orbit.pem": str(pem),
        "orbit.example.com": "127.0.0.1",
        "10.0.0.1:8080": f"127.0.0.1:{first.port}",
        "10.0.0.2:8080": f"127.0.0.1:{second.port}",
    }.items():
        assert old in config
        config = config.replace(old, new)
    (folder / "haproxy.cfg").write_text(config)
    with listening(port, HAPROXY, "-db", "-f", folder / "haproxy.cfg"):
        yield f"https://127.0.0.1:{port}"


@contextmanager
def nginx(folder: Path, node: ServerProcess) -> Iterator[str]:
    port, (location,) = free_port(), blocks("server/deployment.md", "nginx")
    assert "http://127.0.0.1:8080" in location
    paths = "".join(f"{name}_temp_path {name};" for name in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    site = f"server {{ listen 127.0.0.1:{port}; {location.replace(':8080', f':{node.port}')} }}"
    process = "daemon off; master_process off; pid nginx.pid; error_log stderr; events {}"
    (folder / "nginx.conf").write_text(f"{process} http {{ access_log off; {paths} {site} }}")
    with listening(port, NGINX, "-p", folder, "-c", folder / "nginx.conf"):
        yield f"http://127.0.0.1:{port}/orbit"


def subscriber_count(node: ServerProcess) -> float:
    with Api(node.url, None) as api:
        return float(api.get("/metrics", headers=SCRAPER).body.split(b"\norbit_event_subscribers ")[1].split()[0])


@pytest.mark.skipif(not (HAPROXY and NGINX), reason="needs HAProxy and nginx")
def test_a_client_behind_a_proxy_misses_nothing_when_its_server_stops(tenant, tmp_path, monkeypatch):
    tls, pem = CertificateAuthority(tmp_path).issue("127.0.0.1"), tmp_path / "orbit.pem"
    pem.write_text(tls.certificate.read_text() + tls.key.read_text())
    monkeypatch.setenv("SSL_CERT_FILE", str(tls.authority))
    with ExitStack() as stack:

        def events_through(proxy):
            credentials = Credentials(stack.enter_context(proxy), tenant.token, use_proxy=False)
            client = stack.enter_context(OrbitClient.from_credentials(credentials))
            return stack.enter_context(closing(client.subscribe_events()))

        nodes = [stack.enter_context(server(ORBIT_TRUSTED_PROXIES="127.0.0.1")) for _ in range(2)]
        balanced, task_ids = events_through(haproxy(tmp_path, pem, *nodes)), [submit(tenant)]
        assert next(balanced).task_id == task_ids[0]
        other, serving = sorted(nodes, key=subscriber_count)
        with Api(other.url, tenant.token) as api:
            task_ids.append(api.submit(tenant.queue_id).data["task"]["task_id"])
        assert next(balanced).task_id == task_ids[1]

        assert serving.stop() == 0
        task_ids += submit_many(tenant, 3)

        assert [event.task_id for event in islice(balanced, 3)] == task_ids[2:]
        assert [event.task_id for event in islice(events_through(nginx(tmp_path, other)), 5)] == task_ids


def test_a_drain_sends_subscribers_away_while_it_waits_for_a_task(start_orbit_server):
    running = start_orbit_server()
    with Node(running) as node:
        node.worker().run()
        with subscribe(running.server, running.aged.token) as websocket:
            receive(websocket, "heartbeat")
            running.server.signal(signal.SIGTERM)
            with pytest.raises(ConnectionClosed, match="1012"):
                receive(websocket)
        with pytest.raises(InvalidStatus, match="503"):
            subscribe(running.server, running.aged.token)
        running.server.kill()


def test_a_server_limits_subscribers_and_drops_a_slow_one_which_then_resumes(tenant):
    with server(program=("-m", "tests.support.serving.limited_node")) as node:
        with ExitStack() as stack:
            for _ in range(3):
                stack.enter_context(subscribe(node, tenant.token))
            with pytest.raises(InvalidStatus, match="503"):
                subscribe(node, tenant.token)
            stack.enter_context(subscribe(node, make_tenant().token))
        eventually(lambda: subscriber_count(node) == 0)

        task_ids = [task_id for _ in range(5) for task_id in submit_many(tenant, 50)]
        Event.objects.update(data=f'{{"filler": "{"x" * 80_000}"}}')  # more than the sockets' buffers hold
        with OrbitClient(node.url, tenant.token) as client, closing(client.subscribe_events()) as events:
            assert next(events).task_id == task_ids[0]
            with Api(node.url, tenant.token) as api:
                task_ids.append(api.submit(tenant.queue_id).data["task"]["task_id"])
            eventually(lambda: subscriber_count(node) == 0)

            assert "websocket cut" in node.log.read_text()
            assert [event.task_id for event in islice(events, 250)] == task_ids[1:]
