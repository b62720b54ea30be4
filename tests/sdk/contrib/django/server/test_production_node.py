"""`OPTIONS["NODE"]` with real processes: copies of `manage.py orbit` that form one installation."""

import json
import os
import re
import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import httpx2
import pytest

from orbit_sdk.contrib.django.server.login_keys import login_keys
from tests.support.databases import list_tables_sql, private_database
from tests.support.deadlines import end_current_leases
from tests.support.fixtures import copy_schema
from tests.support.sdk.logins import login_result
from tests.support.sdk.node_project import (
    SCHEDULED,
    SECONDS,
    SECRET_KEY,
    SETTINGS,
    TASKS,
    Copy,
    Project,
    command_of,
    nodes_of,
)
from tests.support.server import free_port
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.timeout(900)]


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    with private_database("own_node") as url, ExitStack() as stack:
        project = Project(tmp_path, url, stack)
        project.manage("migrate")
        yield project


def test_two_copies_form_one_installation_and_lose_nothing_when_their_processes_are_killed(project: Project) -> None:
    web = project.web()
    early = web("[double.enqueue(number).id for number in range(20)]")  # No node exists yet.
    copies = [project.start("first"), project.start("second")]
    urls = [copy.wait_until_ready() for copy in copies]
    assert len(set(urls)) == 2
    assert web(f"[value_of(double, one) for one in {early}]") == list(range(0, 40, 2))
    assert project.rows("SELECT COUNT(*) FROM orbit_credential") == [(1,)]

    # A copy is killed while it runs a task. Its node ends too, and the other copy repeats the task.
    interrupted = web("held.enqueue('a').id")
    runner = project.runner_of("a")
    killed, survivor = sorted(copies, key=lambda copy: copy.process.pid != runner)
    (orphan,) = killed.nodes()
    killed.process.kill()
    eventually(lambda: not command_of(orphan), SECONDS)
    end_current_leases(project.database_url)
    (project.folder / "a").touch()
    assert web(f"value_of(held, {interrupted!r})") == "a"

    # The remaining node is killed, and is restarted on its port.
    (node,) = survivor.nodes()
    os.kill(node, signal.SIGKILL)
    assert web("value_of(double, double.enqueue(21).id)") == 42
    assert "the Orbit node was killed by signal 9; restarting it" in survivor.output()

    # SIGTERM reaches every process twice, as with systemd and a wrapper. The node serves until the worker has drained.
    web("held.enqueue('b').id")
    project.runner_of("b")
    (node,) = survivor.nodes()
    for pid in (node, survivor.process.pid) * 2:
        os.kill(pid, signal.SIGTERM)
    eventually(lambda: "drain" in survivor.output(), SECONDS, describe=survivor.output)
    assert httpx2.get(f"{survivor.wait_until_ready()}/readyz", trust_env=False, timeout=SECONDS).status_code == 200
    (project.folder / "b").touch()
    assert survivor.process.wait(SECONDS) == 0, survivor.output()
    assert command_of(node) == ""
    assert project.rows("SELECT state, COUNT(*) FROM orbit_task GROUP BY state") == [("SUCCEEDED", 23)]
    assert not re.search(rf"orbit_[0-9a-f]{{64}}|{SECRET_KEY}", killed.output() + survivor.output())


def test_each_scheduled_time_fires_once_during_a_deploy_that_changes_the_schedule_and_the_key(project: Project) -> None:
    copy_schema(project.database_url)
    tasks, runs = project.folder / "jobs/tasks.py", project.folder / "runs.txt"
    runs.touch()

    def fired(version: int) -> list[int]:
        query = f"SELECT fire_time FROM orbit_plan_firing WHERE version = {version} AND task_id IS NOT NULL"
        return sorted(int(time) for (time,) in project.rows(query))

    tasks.write_text(TASKS + SCHEDULED.format(seconds=1))
    old = project.start("old")
    old.wait_until_ready()
    eventually(lambda: len(fired(1)) >= 2, SECONDS, describe=old.output)

    # The new web process is first, so no node knows its key yet.
    tasks.write_text(TASKS + SCHEDULED.format(seconds=2))
    project.keys = [f"{SECRET_KEY}, second edition", SECRET_KEY]
    web = project.web()
    assert web("value_of(double, double.enqueue(1).id)") == 2
    new = project.start("new", "orbit", "--processes", "1")
    new.wait_until_ready()
    eventually(lambda: len(fired(2)) >= 2, SECONDS, describe=new.output)
    new_keys, old_keys = (login_keys({"NODE": {"SECRET_KEY": key}}) for key in project.keys)
    results = [login_result(copy.wait_until_ready(), keys) for copy in (old, new) for keys in (old_keys, new_keys)]
    assert results == ["accepted", "untrusted", "accepted", "accepted"]
    old.process.kill()
    before = len(fired(2))
    eventually(lambda: len(fired(2)) >= before + 2, SECONDS, describe=new.output)

    # Each firing so far has one task, and each task ran under one result id of its own.
    task_ids = [one for (one,) in project.rows("SELECT task_id FROM orbit_plan_firing WHERE task_id IS NOT NULL")]
    finished = "SELECT task_id FROM orbit_task WHERE state = 'SUCCEEDED'"
    eventually(lambda: set(task_ids) <= {one for (one,) in project.rows(finished)}, SECONDS, describe=new.output)
    assert web("value_of(double, double.enqueue(2).id)") == 4
    new.process.terminate()
    assert new.process.wait(SECONDS) == 0, new.output()
    firings = len(fired(1)) + len(fired(2))
    assert project.rows("SELECT COUNT(*) FROM orbit_task") == [(firings + 2,)]
    assert len(set(runs.read_text().split())) == len(project.rows(finished)) - 2
    assert max(fired(1)) < min(fired(2))
    assert {(time - fired(2)[0]) % 2_000_000 for time in fired(2)} == {0}
    assert project.rows("SELECT active_version, versions FROM orbit_plan") == [(2, 2)]


def test_a_project_gets_an_operator_and_moves_to_a_separate_node(project: Project, tmp_path) -> None:
    copy_schema(project.database_url)
    web, own = project.web(), project.start("own")
    url = own.wait_until_ready()
    earlier = web("double.enqueue(1).id")
    assert web(f"value_of(double, {earlier!r})") == 2
    operator = ("--noinput", "--username", "ada", "--email", "")
    project.manage("orbit_server", "createsuperuser", *operator, DJANGO_SUPERUSER_PASSWORD="correct horse")
    assert project.rows("SELECT username FROM auth_user WHERE is_superuser") == [("ada",)]
    file = tmp_path / "credentials.json"
    issue = ("issue", "--application", "django", "--namespace", "production", "--output", str(file))
    project.manage("orbit_server", "orbit_credential", *issue, ORBIT_SITE_URL="https://example.com/orbit")
    assert "example.com" not in file.read_text()  # The project's site serves no API.
    login = httpx2.get(f"{url}/admin/login/", trust_env=False, timeout=SECONDS)
    assert (login.status_code, "Secure" in login.headers["set-cookie"]) == (200, True)  # It is not in debug mode.
    own.process.terminate()
    assert own.process.wait(SECONDS) == 0, own.output()

    address = f"127.0.0.1:{free_port()}"
    project.start("separate", "orbit_server", "orbit_serve", "--bind", address)
    project.node = {"URL": f"http://{address}"}
    worker = project.popen("manage.py", "orbit", environ={"no_proxy": "127.0.0.1"})
    web = project.web(no_proxy="127.0.0.1")

    assert web(f"[value_of(double, one) for one in (double.enqueue(2).id, {earlier!r})]") == [4, 2]
    assert nodes_of(worker.pid) == []


@pytest.mark.server_only("an interrupted migration leaves different traces on each server")
def test_a_copy_that_is_killed_while_it_migrates_leaves_a_database_that_the_next_one_can_use(project: Project) -> None:
    killed = project.start("killed")
    eventually(lambda: ("orbit_application",) in project.rows(list_tables_sql()), SECONDS, describe=killed.output)
    (node,) = killed.nodes()

    killed.process.kill()

    eventually(lambda: not command_of(node), SECONDS)
    project.start("next").wait_until_ready()


def test_a_node_that_cannot_start_ends_the_command_with_the_reason(project: Project) -> None:
    project.node["DATABASE_URL"] = "sqlite:///jobs"  # a folder

    copy = project.start("copy")

    assert copy.process.wait(SECONDS) == 2
    assert "the database cannot be used" in copy.output()


def test_another_database_is_refused_until_it_is_confirmed(project: Project) -> None:
    copy_schema(project.database_url)
    (project.folder / "jobs/tasks.py").write_text(TASKS + SCHEDULED.format(seconds=1))
    first = project.start("first")
    first.wait_until_ready()
    eventually((project.folder / "runs.txt").exists, SECONDS, describe=first.output)

    with private_database("other_node") as other_url:
        copy_schema(other_url)
        project.node["DATABASE_URL"] = other_url
        (confirmation,) = re.findall(r"`manage.py (orbit_confirm_database \w+)`", project.manage("orbit", status=2))
        assert first.process.poll() is None

        project.manage(*confirmation.split())
        assert first.process.wait(SECONDS) == 2
        assert "the project has moved to the Orbit database" in first.output()
        second = project.start("second")
        second.wait_until_ready()
        second.process.terminate()
        assert second.process.wait(SECONDS) == 0, second.output()

    # The schedule in the first database is overdue, and a refused node does not fire it.
    firings = project.rows("SELECT COUNT(*) FROM orbit_plan_firing")
    project.node["DATABASE_URL"] = project.database_url
    assert "orbit_confirm_database" in project.manage("orbit", status=2)
    assert project.rows("SELECT COUNT(*) FROM orbit_plan_firing") == firings


def test_a_hung_node_is_replaced_by_one_that_ignores_sigterm_from_the_start(project: Project) -> None:
    copy_schema(project.database_url)
    web, copy = project.web(), project.start("copy")
    copy.wait_until_ready()
    (hung,) = copy.nodes()

    os.kill(hung, signal.SIGSTOP)

    (starting,) = eventually(lambda: set(copy.nodes()) - {hung}, SECONDS, describe=copy.output)
    os.kill(starting, signal.SIGTERM)
    web("double.enqueue(1).id")
    eventually(lambda: project.rows("SELECT state FROM orbit_task") == [("SUCCEEDED",)], SECONDS, describe=copy.output)
    assert "the Orbit node did not respond for 15 seconds; restarting it" in copy.output()
    assert copy.nodes() == [starting]


def test_the_command_runs_under_opentelemetry_instrument(project: Project) -> None:
    pytest.importorskip("opentelemetry.instrumentation.django")
    copy_schema(project.database_url)
    (project.folder / "tasks_app.py").touch()  # The launcher also puts the project's folder on PYTHONPATH.
    launcher = ("-c", "from opentelemetry.instrumentation.auto_instrumentation import run; run()")
    log, environ = project.folder / "copy.log", {"DJANGO_SETTINGS_MODULE": "settings"}

    with log.open("wb") as file:
        process = project.popen(
            *launcher, sys.executable, "manage.py", "orbit", environ=environ, stdout=file, stderr=file
        )

    Copy(process, log).wait_until_ready()
    assert project.web()("value_of(double, double.enqueue(2).id)") == 4


@pytest.mark.smoke
def test_a_worker_without_a_node_follows_a_node_that_moved(project: Project) -> None:
    copy_schema(project.database_url)
    (project.folder / "settings.py").write_text(SETTINGS + "TASKS['default']['QUEUES'] = ['default', 'idle']\n")
    only_a_node = ("orbit", "--no-relay", "--queue", "idle")
    web, first = project.web(), project.start("first", *only_a_node)
    old_url = first.wait_until_ready()
    worker = project.start("worker", "orbit_tasks_worker", "--json")
    eventually(lambda: '"started"' in worker.output(), SECONDS, describe=worker.output)

    project.node["BIND"] = f"127.0.0.1:{free_port()}"
    first.process.terminate()
    first.process.wait(SECONDS)
    assert project.start("second", *only_a_node).wait_until_ready() != old_url

    assert web("value_of(double, double.enqueue(21).id)") == 42
    worker.process.terminate()
    assert worker.process.wait(SECONDS) == 0
    assert "reconnected" in [json.loads(line)["event"] for line in worker.output().splitlines()]
