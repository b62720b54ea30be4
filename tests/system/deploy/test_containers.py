"""Starts real nodes with the environments that compose.yaml and kubernetes.yaml give their containers."""

import json
import re
import shlex
import socket
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support.fixtures import Site
from tests.support.ports import free_port
from tests.support.python import MANAGE, run_python
from tests.support.server import ROOT, manage
from tests.system.deploy.guide import DEPLOY, shell_blocks
from tests.system.deploy.nodes import request, running_node

COMPOSE = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
MANIFEST = list(yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text()))
[POD] = [item["spec"]["template"]["spec"] for item in MANIFEST if item["kind"] == "StatefulSet"]
SECRET_KEY, METRICS_TOKEN = "k" * 64, "m" * 64


def _pod_environ(container: dict[str, Any], addresses: list[str], database_url: str) -> dict[str, str]:
    """Resolves `env` as the kubelet does: in order, with `$(NAME)` taken from earlier entries."""
    fields = {
        "metadata.name": "orbit-0",
        "metadata.namespace": "shop",
        "status.podIP": addresses[0],
        "status.podIPs": ",".join(addresses),
    }
    secret = {"database-url": database_url, "secret-key": SECRET_KEY, "metrics-token": METRICS_TOKEN}
    environ: dict[str, str] = {}
    for entry in container["env"]:
        if "value" in entry:
            value = re.sub(r"\$\((\w+)\)", lambda name: environ[name[1]], entry["value"])
        elif "fieldRef" in entry["valueFrom"]:
            value = fields[entry["valueFrom"]["fieldRef"]["fieldPath"]]
        else:
            value = secret[entry["valueFrom"]["secretKeyRef"]["key"]]
        environ[entry["name"]] = value
    return environ


def _skip_without_ipv6() -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError as error:
        pytest.skip(f"this machine has no IPv6 loopback address: {error}")


@pytest.mark.slow
@pytest.mark.parametrize("addresses", [["10.1.2.3"], ["fd00:10::3"], ["10.1.2.3", "fd00:10::3"]], ids=",".join)
def test_a_pod_answers_probes_service_names_and_prometheus(fresh_site: Site, addresses: list[str]):
    _skip_without_ipv6()
    [container] = POD["containers"]
    environ = _pod_environ(container, addresses, fresh_site.database_url)
    probes = [container[f"{kind}Probe"]["httpGet"]["path"] for kind in ("startup", "liveness", "readiness")]
    domains = ("", ".shop", ".shop.svc", ".shop.svc.cluster.local")
    names = [name + domain for name in ("orbit", "orbit-0.orbit-nodes") for domain in domains]
    port = free_port()

    with running_node(container["args"], environ, port):
        for pod_address in addresses:
            host, loopback = (f"[{pod_address}]", "::1") if ":" in pod_address else (pod_address, "127.0.0.1")

            def status(path: str, loopback: str = loopback, host: str = f"{host}:8080", **headers: str) -> int:
                return request(port, path, {"Host": host, **headers}, address=loopback).status

            assert [status(path) for path in probes] == [200, 200, 200]
            assert status("/metrics", Authorization=f"Bearer {METRICS_TOKEN}") == 200
            assert status("/metrics") == 404
            for name in (*names, "orbit.example.com", "localhost:8080"):
                assert status("/v1/queues", host=name, Authorization=f"Bearer {fresh_site.aged.token}") == 200, name
            assert status("/v1/queues", host="other.example.com") == 400


def test_the_init_container_migrates_in_an_ipv6_pod(fresh_site: Site):
    [container] = POD["initContainers"]
    environ = _pod_environ(container, ["fd00:10::3"], fresh_site.database_url)

    done = run_python(MANAGE, *container["args"], env=environ, cwd=ROOT, timeout=240)

    assert done.returncode == 0, done.stderr


def test_compose_builds_the_image_once_and_never_pulls_it():
    services = [service for service in COMPOSE.values() if service["image"] == COMPOSE["migrate"]["image"]]

    assert [name for name, service in COMPOSE.items() if "build" in service] == ["migrate"]
    assert [service["pull_policy"] for service in services] == ["build", "never", "never"]


def test_a_compose_node_with_a_public_host_name_is_healthy_and_answers_other_containers(fresh_site: Site):
    given = {
        "ORBIT_SECRET_KEY": SECRET_KEY,
        "ORBIT_ALLOWED_HOSTS": "orbit.example.com",
        "ORBIT_METRICS_TOKEN": METRICS_TOKEN,
        "ORBIT_TRUSTED_PROXIES": "127.0.0.1",
        "MARIADB_PASSWORD": "password",
    }
    service = COMPOSE["node-1"]
    environ = {
        name: re.sub(r"\$\{(\w+):[-?].*?\}", lambda variable: given[variable[1]], value)
        for name, value in service["environment"].items()
    }
    environ["ORBIT_DATABASE_URL"] = fresh_site.database_url
    [command] = re.findall(r"^CMD (.*)$", (DEPLOY / "Dockerfile").read_text(), re.MULTILINE)
    port = free_port()
    health_check = [word.replace(":8080", f":{port}") for word in service["healthcheck"]["test"][2:]]

    with running_node(json.loads(command), environ, port):
        health = run_python(*health_check, env={}, cwd=ROOT, timeout=60)
        public = request(port, "/readyz", {"Host": "orbit.example.com"})
        scraper = {"Host": "node-1:8080", "Authorization": f"Bearer {METRICS_TOKEN}"}
        metrics = request(port, "/metrics", scraper)

    assert health.returncode == 0, health.stderr
    assert (public.status, metrics.status) == (200, 200)


@pytest.mark.smoke
def test_the_commands_for_containers_create_an_admin_and_a_credential(fresh_site: Site, tmp_path: Path):
    [block] = shell_blocks("Containers")
    lines = block.replace("\\\n", "").replace("/tmp/", f"{tmp_path}/").splitlines()
    create_admin, create_credential = (shlex.split(line)[1:] for line in lines if line.startswith("orbit-server "))

    manage(fresh_site.database_url, *create_admin, "--noinput", DJANGO_SUPERUSER_PASSWORD="typed-at-the-prompt")
    manage(fresh_site.database_url, *create_credential)

    assert "admin" in manage(fresh_site.database_url, "orbit_operator", "list").stdout
    assert list(json.loads((tmp_path / "shop.credentials.json").read_text())["queues"]) == ["work"]
