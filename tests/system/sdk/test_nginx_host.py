"""A worker behind nginx, which by default replaces the Host header with the name in `proxy_pass`."""

import logging
from dataclasses import replace

import httpx2
import pytest

from orbit_sdk import OrbitClient, SubmitTask, TaskState, Worker
from tests.support.nginx import needs_nginx, running_nginx
from tests.support.ports import free_port
from tests.support.waiting import eventually

pytestmark = needs_nginx

SITE = """
upstream orbit_nodes {{ server 127.0.0.1:{node_port}; }}
server {{
    listen 127.0.0.1:{port};
    location / {{
        proxy_pass http://{target};
        proxy_http_version 1.1;
        proxy_set_header Upgrade $http_upgrade;
        proxy_set_header Connection $http_connection;
    }}
}}
"""


def is_ready(url):
    try:
        return httpx2.get(url, trust_env=False).status_code == 200
    except httpx2.TransportError:
        return False


@pytest.fixture
def node(start_orbit_server):
    node = start_orbit_server(ORBIT_ALLOWED_HOSTS="localhost", wait=False)  # The usual wait asks 127.0.0.1.
    ready = f"http://localhost:{node.server.port}/readyz"
    eventually(lambda: is_ready(ready), 120, describe=node.server.log_tail)
    return node


@pytest.fixture
def run_tasks(node, tmp_path):
    """Run a plain task and a workflow on a worker that calls nginx by `name`."""

    def run(name, target):
        port = free_port()
        site = SITE.format(port=port, node_port=node.server.port, target=target.format(port=node.server.port))
        direct = OrbitClient.from_credentials_file(node.aged.path, url=f"http://localhost:{node.server.port}")
        with running_nginx(tmp_path, site), direct:
            direct.create_queue("proxied")
            worker = Worker.from_credentials(
                replace(direct.credentials, url=f"http://{name}:{port}"), queues=["proxied"]
            )
            worker.handler("plain")(lambda ctx, payload: "done")
            worker.handler("parent", steps=True)(
                lambda ctx, payload: ctx.gather([SubmitTask("proxied", "plain", None)])
            )
            accepted = [direct.submit_task(key, SubmitTask("proxied", key, None)) for key in ("plain", "parent")]
            with worker:
                return [direct.wait_task(receipt.task_id, timeout=60) for receipt in accepted]

    return run


def errors_in(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR]


@pytest.mark.parametrize("target", ["127.0.0.1:{port}", "orbit_nodes"])
def test_workflows_run_if_the_workers_url_has_an_allowed_host(run_tasks, caplog, target):
    plain, parent = run_tasks("localhost", target)

    assert (plain.result, parent.error, parent.result) == ("done", None, ["done"])
    assert errors_in(caplog) == []


def test_otherwise_plain_tasks_run_and_both_sides_name_the_cause_at_once(run_tasks, node, caplog):
    plain, parent = run_tasks("127.0.0.1", "orbit_nodes")

    assert (plain.state, parent.state) == (TaskState.SUCCEEDED, TaskState.FAILED)
    at_connect = errors_in(caplog)[0]
    assert "cannot submit child tasks" in at_connect
    for text in (at_connect, node.server.log.read_text()):
        assert "orbit_nodes" in text
        assert "ORBIT_ALLOWED_HOSTS" in text
    assert "ORBIT_ALLOWED_HOSTS" in parent.error.message
