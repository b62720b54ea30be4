"""Development, staging and production never run each other's tasks."""

import json
import re
import sqlite3
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing
from unittest.mock import Mock, patch

import pytest
from django.core.management import CommandError, call_command
from django.db import OperationalError, connection, transaction
from django.utils import timezone

from orbit_sdk import SubmitTask
from orbit_sdk.contract.fingerprints import Fingerprint
from orbit_sdk.contrib.django import outbox
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.relay import Relay
from orbit_sdk.contrib.django.server.connection import find_credentials
from orbit_sdk.contrib.django.server.copies import ProjectGuard
from orbit_sdk.contrib.django.server.guards import admit_worker, guard_for
from orbit_sdk.contrib.django.server.identity import DatabaseGuard
from orbit_sdk.contrib.django.server.models import NodeDatabase, ProjectDatabase
from orbit_sdk.contrib.django.server.options import node_options
from orbit_sdk.errors import ConfigError
from orbit_sdk.worker.databases.guard import _is_own
from orbit_sdk.worker.supervision.reloading import run_reloading
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.tenants.projects import ProjectOutbox, set_up_project
from tasks_app.errors import FailedPrecondition
from tasks_app.models import Namespace
from tests.support.databases import private_database
from tests.support.fixtures import copy_schema
from tests.support.sdk.node_project import SECONDS, SECRET_KEY, Project, children_of, command_of, execute, project_on
from tests.support.server import free_port
from tests.support.waiting import eventually

pytestmark = pytest.mark.database
BACKEND = {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend"}
RELAY = ("orbit_outbox_relay", "--once")


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def development(transactional_db, tmp_path, settings, monkeypatch):
    """The folder of a development server that has run before. A command that starts to work fails the test."""
    settings.DEBUG, settings.BASE_DIR, settings.TASKS = True, tmp_path, {"default": BACKEND}
    folder = tmp_path / ".orbit"
    folder.mkdir()
    (folder / "secret-key").touch()
    (folder / "credentials.json").touch(0o600)
    (folder / "credentials.json").write_text(json.dumps({"url": f"http://127.0.0.1:{free_port()}", "token": "orbit_a"}))
    monkeypatch.setattr("signal.signal", lambda *arguments: None)
    for name in ("DevelopmentNode", "_create_worker"):
        started = Mock(side_effect=AssertionError("started"))
        monkeypatch.setattr(f"orbit_sdk.contrib.django.management.commands.orbit.{name}", started)
    return folder


def start_node() -> DatabaseGuard:
    guard = DatabaseGuard("default", "django/production", Mock())
    guard.admit("a" * 32)
    return guard


def start_relay() -> None:
    ProjectGuard().require_original()


def load_dump() -> None:
    start_node()
    elsewhere = json.loads(ProjectDatabase.objects.get().fingerprint) | {"places": ["production"]}
    ProjectDatabase.objects.update(fingerprint=json.dumps(elsewhere))


@pytest.mark.each_engine
@pytest.mark.parametrize("use", [start_node, start_relay])
def test_the_development_server_sends_only_its_own_entries_of_a_shared_outbox(development, settings, capsys, use):
    def submit(key: str, *, debug: bool) -> None:
        settings.DEBUG = debug
        with transaction.atomic():
            outbox.submit(key, SubmitTask(queue="default", handler="h", payload=None, priority=5))

    def relayed() -> set[str]:
        with patch("orbit_sdk.contract.outbox.relay.Rounds._send", return_value=Counter()) as send:
            guard = guard_for(find_credentials({}), "default")
            Relay(Mock(), backend="default", before_round=guard.require_original).run_once()
        return {entry.key for call in send.call_args_list for entry in call.args[0]}

    use()
    submit("before", debug=False)
    settings.DEBUG = True
    for command in (["orbit"], ["orbit_tasks_worker", "--no-relay"]):
        with pytest.raises(AssertionError, match="started"):
            call_command(*command)
    submit("after", debug=False)
    submit("own", debug=True)
    submit("before", debug=True)  # A key that production has used is no conflict.

    assert relayed() == {"own"}
    call_command(*re.findall(r"\(1 pending\).*`manage.py (.*)`", capsys.readouterr().err)[0].split())
    assert relayed() == {"before", "after", "own"}


def test_a_running_development_relay_stops_when_another_server_first_uses_the_outbox(development):
    guard = guard_for(find_credentials({}), "default")
    start_node()

    with pytest.raises(ConfigError, match="Restart"):
        guard.require_original()


@pytest.mark.each_engine
def test_the_development_server_refuses_a_copied_outbox_until_it_is_confirmed(development):
    load_dump()

    for command in (["orbit"], ["orbit_tasks_worker", "--no-relay"], RELAY):
        with pytest.raises(CommandError, match=r"another Orbit server has used.*also a copy") as refusal:
            call_command(*command)
        assert refusal.value.returncode == 2

    call_command(*re.findall(r"`manage.py (.*)`", str(refusal.value))[0].split())
    call_command(*RELAY)


def test_the_development_server_runs_beside_the_node_of_another_backend(development, settings, capsys):
    settings.TASKS = {"default": BACKEND, "reports": {**BACKEND, "OPTIONS": {"NODE": {}}}}
    start_node()

    call_command(*RELAY)

    assert capsys.readouterr().err == ""


def test_a_worker_does_not_run_the_originals_tasks_on_a_copy(development, settings):
    settings.TASKS = {"default": {**BACKEND, "OPTIONS": {"NODE": {"URL": f"http://127.0.0.1:{free_port()}"}}}}
    load_dump()

    with pytest.raises(CommandError, match=r"(?s)is a copy.*does not confirm Orbit's database.*orbit_recover"):
        call_command("orbit_tasks_worker", "--no-relay")


def test_a_worker_does_not_start_on_a_database_that_is_down_and_may_be_a_copy(development, settings):
    settings.TASKS = {"default": {**BACKEND, "OPTIONS": {"NODE": {"URL": f"http://127.0.0.1:{free_port()}"}}}}
    load_dump()
    outage = Mock(side_effect=OperationalError("the database is down"))

    with connection.execute_wrapper(outage), pytest.raises(OperationalError, match="is down"):
        call_command("orbit_tasks_worker", "--no-relay")


@pytest.mark.each_engine
def test_a_rotation_and_a_later_failover_do_not_stop_workers_without_a_relay(transactional_db, settings):
    start_relay()  # Since then, a server has read the outbox.
    settings.SECRET_KEY = "rotated"
    admit_worker(ProjectGuard())
    failed_over = json.loads(ProjectDatabase.objects.get().fingerprint) | {"servers": ["the former primary"]}
    ProjectDatabase.objects.update(fingerprint=json.dumps(failed_over))

    admit_worker(ProjectGuard())

    assert not ProjectGuard().is_copy()


@pytest.mark.parametrize(
    "check",
    [lambda: admit_worker(ProjectGuard()), lambda: DatabaseGuard("default", "django/production", Mock()).outbox()],
    ids=["worker", "node"],
)
def test_the_checks_at_start_have_a_time_limit(transactional_db, check):
    is_limited = set()

    def record(execute, *arguments):
        is_limited.add(_is_own.get())
        return execute(*arguments)

    with connection.execute_wrapper(record):
        check()

    assert is_limited == {True}


def test_tasks_left_in_the_development_server_are_reported_and_not_taken_for_a_restore(development, caplog):
    guard, own, left = start_node(), "1" * 32, "2" * 32
    times = dict.fromkeys(("created_at", "updated_at", "next_attempt_at"), timezone.now())
    for task_id in (own, left):
        OutboxEntry.objects.create(key_digest=task_id, task_id=task_id, state="SENT", **times)
    with closing(sqlite3.connect(development / "orbit.sqlite3")) as store:
        store.execute(f"CREATE TABLE orbit_task AS SELECT '{left}' AS task_id, 'SCHEDULED' AS state")

    assert guard.last_sent() == own
    assert "unfinished tasks (1)" in caplog.text


def test_a_reloading_service_ends_with_a_worker_that_fails_by_itself(tmp_path):
    assert run_reloading([sys.executable, "-c", "raise SystemExit(2)"], tmp_path, {}, is_service=True) == 2


@pytest.mark.each_engine
@pytest.mark.parametrize("is_upgrade", [False, True])
def test_a_namespace_keeps_its_outbox_until_it_is_released(transactional_db, settings, is_upgrade):
    def deploy(key: str, *, with_empty_tables: bool = False) -> None:
        settings.SECRET_KEY = key
        if is_upgrade:  # Release 1.5.0 records no outbox.
            Namespace.objects.exclude(outbox="").update(outbox=None)
        if with_empty_tables:
            NodeDatabase.objects.all().delete()
            ProjectDatabase.objects.all().delete()
        outbox = ProjectOutbox(**DatabaseGuard("default", "django/production", Mock()).outbox())
        tenant = {"application": "django", "namespace": "production", "policy": "AGED"}
        set_up_project(**tenant, tokens=node_options({"NODE": {}}).tokens, outbox=outbox, actor=SYSTEM)
        start_node()

    deploy("first")
    deploy("rotated")
    deploy("rotated", with_empty_tables=True)
    with pytest.raises(FailedPrecondition, match="orbit_release_namespace django/production"):
        deploy("staging", with_empty_tables=True)
    with pytest.raises(CommandError, match="must name an existing namespace"):
        call_command("orbit_release_namespace", "production")

    call_command("orbit_release_namespace", "django/production")
    deploy("staging")


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.postgresql_only("has schemas")
def test_staging_in_a_second_schema_needs_its_own_namespace(tmp_path, stack):
    url = stack.enter_context(private_database("schemas"))
    copy_schema(url)
    execute(url, "CREATE SCHEMA staging")
    production = project_on(url, tmp_path / "production", stack)
    staging = project_on(url, tmp_path / "staging", stack, OPTIONS={"options": "-c search_path=staging"})
    staging.keys = [f"{SECRET_KEY} for staging"]
    for project in (production, staging):
        project.manage("migrate", "--skip-checks")
    original = production.start("service", "orbit", "--skip-checks")
    original.wait_until_ready()

    with pytest.raises(AssertionError, match=r'belongs to another outbox.*NODE\["NAMESPACE"\]'):
        staging.start("refused", "orbit", "--skip-checks").wait_until_ready()
    assert "belongs to another outbox" in staging.manage("orbit_recover", status=1)
    assert production.rows("SELECT expires_at FROM orbit_credential") == [(None,)]

    staging.node["NAMESPACE"] = "staging"
    separate = staging.start("service", "orbit", "--skip-checks")
    separate.wait_until_ready()
    for service in (original, separate):
        service.process.terminate()
        assert service.process.wait(SECONDS) == 0, service.output()


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.postgresql_only("shares the project's database")
def test_one_refusal_has_every_step_for_a_project_whose_database_has_moved(tmp_path, stack):
    def start_and_stop(name: str) -> None:
        service = project.start(name, "orbit", "--skip-checks")
        service.wait_until_ready()
        service.process.terminate()
        assert service.process.wait(SECONDS) == 0, service.output()

    url = stack.enter_context(private_database("moved"))
    copy_schema(url)
    project = project_on(url, tmp_path, stack)
    project.manage("migrate", "--skip-checks")
    start_and_stop("before")
    elsewhere = Fingerprint(["elsewhere"], []).to_json()
    execute(
        url,
        f"UPDATE public.orbit_outbox_projectdatabase SET fingerprint = '{elsewhere}'",
        f"UPDATE orbit_namespace SET outbox = '{elsewhere}'",
    )

    refusal = project.manage("orbit", "--skip-checks", status=2)

    assert "is a copy" in refusal and "belongs to another outbox" in refusal
    for command in re.findall(r"`manage.py (.*?)`", refusal):
        project.manage(*command.split())
    start_and_stop("after")


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_the_worker_of_a_reloading_service_does_not_outlive_it(tmp_path):
    with ExitStack() as stack:
        project = Project(tmp_path, stack.enter_context(private_database("reloading")), stack)
        copy_schema(project.database_url)
        with (tmp_path / "settings.py").open("a") as settings:
            settings.write("DEBUG = True\n")
        project.manage("migrate")
        service = project.start("service")
        service.wait_until_ready()
        (worker,) = set(children_of(service.process.pid)) - set(service.nodes())

        service.process.kill()

        assert eventually(lambda: not command_of(worker), SECONDS, describe=service.output)
