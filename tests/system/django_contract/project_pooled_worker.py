"""`manage.py orbit` leaves Django's PostgreSQL pool to the tasks, and shares none of it with its child processes."""

import json
import subprocess
from pathlib import Path

import pytest

from tests.support.fixtures import RunningOrbit
from tests.support.postgres import private_postgres
from tests.support.programs import program_source
from tests.support.project_environments import python_of
from tests.support.server import ROOT, bootstrap

SETTINGS = program_source(__file__, "project_pooled_worker_settings")
TASKS = program_source(__file__, "project_pooled_worker_tasks")
PROCESS_TASKS = program_source(__file__, "project_pooled_process_tasks")
ENQUEUE = "from jobs.tasks import query; result = query.enqueue(); result.wait(120); print(result.return_value)"


def run_beside_worker(code: str, tasks: str, orbit_server: RunningOrbit, tmp_path: Path) -> bytes:
    """Runs `code` in the shell of a project with these tasks, while its worker runs. Returns the output."""
    (tmp_path / "jobs").mkdir()
    for name, text in {"settings.py": SETTINGS, "jobs/__init__.py": "", "jobs/tasks.py": tasks}.items():
        (tmp_path / name).write_text(text)
    credentials = bootstrap(orbit_server.site.database_url, application=tmp_path.name, namespace="pool")
    django = [str(python_of("pool")), "-m", "django"]
    with private_postgres() as postgres:
        environ = {
            "PYTHONPATH": str(ROOT / "sdk"),
            "DJANGO_SETTINGS_MODULE": "settings",
            "ORBIT_URL": orbit_server.url,
            "ORBIT_CREDENTIALS_FILE": str(credentials.path),
            "PROJECT_DATABASE_URL": postgres.create_database("pooled", icu_locale="da-DK"),
        }
        subprocess.run([*django, "migrate"], cwd=tmp_path, env=environ, check=True)
        with subprocess.Popen([*django, "orbit"], cwd=tmp_path, env=environ) as worker:
            try:
                return subprocess.check_output([*django, "shell", "-v0", "-c", code], cwd=tmp_path, env=environ)
            finally:
                worker.kill()


def test_a_task_gets_the_only_connection_of_the_pool(orbit_server: RunningOrbit, tmp_path: Path) -> None:
    assert run_beside_worker(ENQUEUE, TASKS, orbit_server, tmp_path).split() == [b"42"]


def test_each_forked_child_has_a_pool_of_its_own(orbit_server: RunningOrbit, tmp_path: Path) -> None:
    output = run_beside_worker("from jobs.tasks import main; main()", PROCESS_TASKS, orbit_server, tmp_path)

    worker, *children = json.loads(output)
    assert len(children) == 6
    for child in children:
        assert child["loaded_by"] not in (child["process"], worker["process"]), "it was not forked from a template"
        assert child["session"] not in (child["session_at_loading"], worker["session"])
    sessions = {run["session"] for run in children}
    assert len(sessions) == len({(run["session"], run["process"]) for run in children}) >= 2


@pytest.mark.parametrize("mode", ["pool", "checked-pool"])
def test_every_thread_recovers_from_useless_connections_in_the_pool(mode: str) -> None:
    program = [str(python_of("pool")), "-m", "tests.sdk.contrib.django.programs.failover_program"]
    with private_postgres() as postgres:
        url = postgres.create_database("failover", icu_locale="da-DK")
        subprocess.run([*program, url, mode], cwd=ROOT, env={"PYTHONPATH": str(ROOT / "sdk")}, check=True)
