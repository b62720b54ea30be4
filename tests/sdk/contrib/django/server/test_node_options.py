"""`OPTIONS["NODE"]` without a node: its checks, and how a process chooses among the listed addresses."""

import json
import socket
from datetime import timedelta
from unittest import mock

import pytest
from django.core.checks import run_checks
from django.db.models.functions import Now

from orbit_sdk.contrib.django.server.connection import create_client, find_credentials
from orbit_sdk.contrib.django.server.discovery import OWN_NODE_VARIABLE
from orbit_sdk.contrib.django.server.installed import published_host, server_environment
from orbit_sdk.contrib.django.server.models import NodeAddress
from orbit_sdk.contrib.django.server.options import node_options
from orbit_sdk.errors import ConnectionLost
from tests.support.server import ROOT

DATABASE = {"DATABASE_URL": "mysql://shop:s3cret@127.0.0.1/shop_orbit"}
INSECURE_KEY = "django-insecure-" + "x" * 50


@pytest.fixture(autouse=True)
def project(settings, monkeypatch):
    settings.SECRET_KEY = "a key for this test, with more than 32 characters"
    monkeypatch.setenv("PYTHONPATH", str(ROOT))


def check(settings, node, **options) -> dict[str, str]:
    settings.TASKS = {
        "default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "OPTIONS": {"NODE": node, **options}}
    }
    return {found.id.removeprefix("orbit_sdk."): found.msg for found in run_checks(databases=[]) if "NODE" in found.msg}


@pytest.mark.parametrize("node", [None, DATABASE, {"URL": "https://orbit.example.com"}])
def test_valid_options_pass_the_checks(settings, node):
    assert check(settings, node) == {}


@pytest.mark.parametrize(
    ("node", "message"),
    [
        (DATABASE["DATABASE_URL"], "must be a dictionary"),
        ({"DATABASE_URL": ""}, '"DATABASE_URL"] is empty'),
        ({"URL": None}, '"URL"] is empty'),
        ({"DATABASE_URL": None, "URL": "https://orbit.example.com"}, '"DATABASE_URL"] is empty'),
        ({"DATABASE_URL": "oracle://shop:s3cret@127.0.0.1/shop"}, "must start with sqlite:///"),
        ({**DATABASE, "PORT": 1}, "unknown keys in NODE: PORT"),
        ({**DATABASE, "BIND": "8470"}, '"BIND"] must be a host and a port'),
        ({**DATABASE, "URL": "ftp://shop:s3cret@example.com"}, '"URL"] must be an http'),
        ({**DATABASE, "ALLOWED_HOSTS": "example.com"}, "must be a list"),
        ({**DATABASE, "NAMESPACE": "a/b"}, '"NAMESPACE"] must be'),
        ({**DATABASE, "SETTINGS": {"ORBIT_DEBUG": True}}, "never runs in debug mode"),
        ({**DATABASE, "SETTINGS": {"ORBIT_LEASE": 5}}, "Did you mean ORBIT_LEASE_MS?"),
        ({**DATABASE, "SETTINGS": {"ORBIT_LEASE_MS": 5}}, "ORBIT_LEASE_MS: expected"),
        ({**DATABASE, "SECRET_KEY": "s3cret", "BIND": "0.0.0.0:8470"}, "insecure"),
        ({**DATABASE, "SECRET_KEY": INSECURE_KEY, "URL": "https://orbit.example.com"}, "insecure"),
    ],
)
def test_an_invalid_option_is_named_without_its_secret(settings, node, message):
    found = check(settings, node)

    assert message in found["E020"]
    assert "W001" not in found
    assert "s3cret" not in str(found)


def test_a_child_of_the_command_does_not_check_its_running_server_again(settings, monkeypatch):
    name = node_options({"NODE": DATABASE}).name
    monkeypatch.setenv(OWN_NODE_VARIABLE, json.dumps({name: "http://127.0.0.1:8470"}))

    with mock.patch("subprocess.run") as run:
        assert check(settings, DATABASE) == {}

    run.assert_not_called()


def test_node_excludes_a_credentials_file(settings):
    assert "cannot be combined with CREDENTIALS_FILE" in check(settings, DATABASE, CREDENTIALS_FILE="a.json")["E020"]


def test_an_insecure_key_is_only_a_warning_on_loopback(settings):
    settings.SECRET_KEY = INSECURE_KEY

    assert list(check(settings, DATABASE)) == ["W020"]


def test_the_token_of_a_key_never_changes():
    credentials = find_credentials({"NODE": {"URL": "https://orbit.example.com"}})

    assert credentials.token == "orbit_93f05cd1b4b32535bae24d7421af6e01aac32a0cc39aed74441cca25a8d4a644"


def test_a_client_is_created_without_a_query():
    with create_client({"NODE": DATABASE, "POLICY": "strict"}) as client:
        assert client.credentials.policy == "STRICT"


def list_node(machine: str, url: str, *, age_seconds: int = 0, namespace: str = "django/production") -> None:
    seen_at = Now() - timedelta(seconds=age_seconds)
    NodeAddress.objects.create(namespace=namespace, machine=machine, url=url, seen_at=seen_at)


@pytest.mark.database
@pytest.mark.django_db
def test_a_process_chooses_a_live_node_that_it_can_reach():
    options = {"NODE": DATABASE}
    list_node(socket.gethostname(), "http://127.0.0.1:1", age_seconds=600)
    list_node(socket.gethostname(), "http://127.0.0.1:2", namespace="other/production")
    with pytest.raises(ConnectionLost, match="no Orbit node is running"):
        find_credentials(options)

    list_node("other-machine", "http://127.0.0.1:3")
    with pytest.raises(ConnectionLost, match="BIND"):
        find_credentials(options)

    list_node("other-machine", "http://node.example.com:4")
    assert find_credentials(options).url == "http://node.example.com:4"

    list_node(socket.gethostname(), "http://127.0.0.1:5", age_seconds=2)
    assert find_credentials(options).url == "http://127.0.0.1:5"


@pytest.mark.parametrize(("resolved", "published"), [("192.0.2.7", "192.0.2.7"), ("127.0.1.1", "worker-1")])
def test_a_node_on_every_interface_publishes_and_accepts_its_machines_address(monkeypatch, resolved, published):
    monkeypatch.setattr(socket, "gethostname", lambda: "worker-1")
    monkeypatch.setattr(socket, "getaddrinfo", lambda *arguments: [(socket.AF_INET, 0, 0, "", (resolved, 0))])
    node = node_options({"NODE": {**DATABASE, "BIND": "0.0.0.0:8470"}})

    assert published_host(node) == published
    assert published in server_environment(node, 8470)["ORBIT_ALLOWED_HOSTS"].split(",")


@pytest.mark.parametrize(("protocol", "exporter"), [("grpc", "none"), ("http/protobuf", "otlp")])
def test_a_node_exports_traces_only_to_an_http_endpoint(monkeypatch, protocol, exporter):
    monkeypatch.setenv("OTEL_TRACES_EXPORTER", "otlp")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_PROTOCOL", protocol)

    assert server_environment(node_options({"NODE": DATABASE}), 8470)["OTEL_TRACES_EXPORTER"] == exporter


@pytest.mark.database
@pytest.mark.django_db
def test_without_a_node_a_celery_project_is_told_to_start_its_worker(monkeypatch):
    from django.conf import settings

    # Overriding the setting would load the app, which changes Celery for the whole process.
    monkeypatch.setattr(settings, "INSTALLED_APPS", [*settings.INSTALLED_APPS, "orbit_sdk.contrib.celery"])
    with pytest.raises(ConnectionLost, match="start `celery worker`"):
        find_credentials({"NODE": DATABASE})
