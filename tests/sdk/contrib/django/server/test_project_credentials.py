"""Which server `from_env()` and `manage.py orbit_cli` reach in a project. `tests/guides` uses them with real nodes."""

import asyncio
import io
import json
import socket

import pytest
from django.core.management import call_command, load_command_class
from django.db.models.functions import Now

from orbit_sdk import App, AsyncOrbitClient, Config, ConfigError, ConnectionLost, Credentials, OrbitClient, Worker
from orbit_sdk.app.sending import policy_of_app
from orbit_sdk.contrib.django.server.models import NodeAddress
from orbit_sdk.contrib.django.server.options import node_options
from orbit_sdk.contrib.django.sharing.destinations import main_backend
from tests.sdk.fake_api import QUEUE, running_api
from tests.support.server import free_port

with_database = pytest.mark.django_db(transaction=True)


def backend(**options):
    return {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "OPTIONS": options}


@pytest.fixture(autouse=True)
def project(settings, monkeypatch):
    settings.SECRET_KEY = "a key for this test, with more than 32 characters"
    settings.TASKS = {"default": backend(NODE={"BIND": f"127.0.0.1:{free_port()}"})}
    for name in ("ORBIT_URL", "ORBIT_TOKEN", "ORBIT_CREDENTIALS_FILE"):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture
def orbit_cli(capsys):
    def run(line):
        status = 0
        try:
            command = load_command_class("orbit_sdk.contrib.django", "orbit_cli")
            command.run_from_argv(["manage.py", "orbit_cli", *line.split()])
        except SystemExit as ended:
            status = ended.code
        return status, "".join(capsys.readouterr())

    return run


def list_node(url):
    NodeAddress.objects.create(namespace="django/production", machine=socket.gethostname(), url=url, seen_at=Now())


def queues_through(client):
    async def read():  # The blocking client must not query the project's database in a coroutine either.
        if isinstance(client, AsyncOrbitClient):
            async with client:
                return [queue async for queue in client.list_queues()]
        with client:
            return list(client.list_queues())

    return asyncio.run(read())


CLIENTS = {
    "blocking": OrbitClient.from_env,
    "async": AsyncOrbitClient.from_env,
    "credentials": lambda: OrbitClient.from_credentials(Credentials.from_env()),
    "app": lambda: App().client,
    "config": lambda: App(Config.from_env()).client,
}


@with_database
@pytest.mark.smoke
@pytest.mark.each_engine
def test_clients_that_are_created_before_the_server_starts_find_it_with_a_fallback_key(api, settings):
    settings.SECRET_KEY_FALLBACKS = ["the previous key, which also has 32 characters"]
    clients = [create() for create in CLIENTS.values()]
    for client in clients:
        with pytest.raises(ConnectionLost, match="no Orbit node is running"):
            queues_through(client)
    list_node(api.url)
    list_node(f"http://127.0.0.1:{free_port()}")  # a node that was killed

    for client in clients:
        api.failure(401, "UNAUTHENTICATED")
        api.page()
        assert queues_through(client) == []

    tokens = [f"Bearer {token}" for token in node_options({"NODE": {}}).tokens]
    assert [seen.headers["authorization"] for seen in api.seen] == tokens * len(clients)


@with_database
def test_clients_and_workers_follow_a_node_to_another_port(api):
    old_url = f"http://127.0.0.1:{free_port()}"
    list_node(old_url)
    clients, worker = [create() for create in CLIENTS.values()], Worker.from_env(queues=[QUEUE])
    for client in clients:
        with pytest.raises(ConnectionLost, match=old_url):
            queues_through(client)
        api.page()

    NodeAddress.objects.update(url=api.url, seen_at=Now())

    assert [queues_through(client) for client in clients] == [[]] * len(clients)
    assert (worker.credentials.url, worker.find_nodes()) == (old_url, [api.url])


def test_the_variables_come_first_and_are_never_mixed_with_the_projects_credential(api, monkeypatch):
    with pytest.raises(ConfigError, match="set ORBIT_CREDENTIALS_FILE"):
        Credentials.from_env({})
    monkeypatch.setenv("ORBIT_URL", api.url)
    with pytest.raises(ConfigError, match="set ORBIT_CREDENTIALS_FILE"):
        Credentials.from_env()
    monkeypatch.setenv("ORBIT_TOKEN", "own")
    assert Credentials.from_env() == Credentials(api.url, "own")
    monkeypatch.delenv("ORBIT_URL")
    with pytest.raises(ConfigError, match="set ORBIT_URL"):
        Credentials.from_env()


def test_a_project_without_node_gets_its_file_or_its_development_server(api, settings, tmp_path):
    path = tmp_path / ".orbit/credentials.json"
    path.parent.mkdir()
    path.write_text(json.dumps({"url": api.url, "token": "own"}))
    settings.BASE_DIR, settings.TASKS = tmp_path, {"jobs": backend(CREDENTIALS_FILE=path)}
    assert Credentials.from_env().path == path

    settings.TASKS = {"default": backend()}
    with pytest.raises(ConfigError, match="set ORBIT_CREDENTIALS_FILE"):
        Credentials.from_env()
    settings.DEBUG = True
    assert Credentials.from_env().path == path


def test_the_checks_do_not_tie_an_app_to_the_projects_server(api, monkeypatch):
    app = App()
    assert policy_of_app(app) is None
    monkeypatch.setenv("ORBIT_URL", api.url)
    monkeypatch.setenv("ORBIT_TOKEN", "own")
    assert app.credentials.url == api.url


def test_an_app_with_the_outbox_keeps_the_backends_client():
    app = App(Config(outbox=True))
    assert app.credentials.token == main_backend().client.credentials.token
    assert app.client is main_backend().client


@pytest.mark.smoke
def test_the_command_uses_the_chosen_alias_and_ignores_the_variables(api, settings, monkeypatch, orbit_cli):
    with running_api() as other:
        settings.TASKS = {"default": backend(NODE={"URL": api.url}), "other": backend(NODE={"URL": other.url})}
        monkeypatch.setenv("ORBIT_URL", other.url)
        monkeypatch.setenv("ORBIT_TOKEN", "left over")
        for server, line in (
            (api, "--json --timeout 60 task list --settings tests.settings"),
            (other, "--backend other task list --json"),
            (other, "task list --json --backend=other"),
        ):
            server.page()
            status, printed = orbit_cli(line)
            assert (status, json.loads(printed)["items"]) == (0, [])


def test_the_command_has_the_exit_codes_and_the_input_of_orbit(api, settings, monkeypatch, orbit_cli):
    settings.TASKS = {"default": backend(NODE={"URL": api.url})}
    monkeypatch.setattr(
        "sys.stdin", io.TextIOWrapper(io.BytesIO(b'{"queue": "%s", "handler": "h", "payload": 1}' % QUEUE.encode()))
    )
    api.failure(403, "PERMISSION_DENIED")
    api.cut()

    assert [orbit_cli(line)[0] for line in ("submit --key k -f -", "no-such-command", "queue create new")] == [1, 2, 3]
    assert api.seen[0].json["handler"] == "h"
    assert orbit_cli("--backend x status") == (2, "orbit: --backend: TASKS has no OrbitBackend with the alias 'x'\n")
    assert "cannot be exported" in orbit_cli("env")[1]


def test_call_command_receives_the_output(api, settings):
    settings.TASKS = {"default": backend(NODE={"URL": api.url})}
    api.page()
    call_command("orbit_cli", "task", "list", "--json", stdout=(printed := io.StringIO()))
    assert json.loads(printed.getvalue())["items"] == []


def test_help_needs_neither_a_server_nor_the_database(orbit_cli):
    for line, word in (("--help", "--backend"), ("task cancel --help", "--children")):
        status, printed = orbit_cli(line)
        assert status == 0
        assert printed.startswith("Usage: python manage.py orbit_cli")
        assert word in printed


@with_database
def test_the_command_says_that_no_server_is_running(orbit_cli):
    assert orbit_cli("queue pause default") == (2, "orbit: no Orbit node is running; start `manage.py orbit`\n")
