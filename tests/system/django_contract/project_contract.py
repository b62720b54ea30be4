"""Runs the cases of the project beside this file on each Django and database, with a real node and worker."""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import engine
from tests.support.databases import private_database
from tests.support.fixtures import RunningOrbit
from tests.support.postgres import PrivatePostgres, private_postgres
from tests.support.project_environments import DJANGO_VERSIONS, python_of
from tests.support.server import ROOT, bootstrap

PROJECT = Path(__file__).parent / "project"


@pytest.fixture(scope="session")
def postgres() -> Iterator[PrivatePostgres]:
    with private_postgres() as server:
        yield server


@pytest.fixture(params=["sqlite", "mariadb", "postgresql"])
def project_database(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    if request.param == "sqlite":
        yield f"sqlite:///{tmp_path / 'project.sqlite3'}"
    elif request.param == "postgresql":
        yield request.getfixturevalue("postgres").create_database(tmp_path.name, icu_locale="da-DK")
    else:
        assert engine.chosen_engine() == engine.MYSQL, "set ORBIT_TEST_ENGINE=mysql, or run `make test-django`"
        with private_database("project") as url:
            yield url


@pytest.mark.parametrize("django", DJANGO_VERSIONS)
def test_the_contract_holds(django: str, orbit_server: RunningOrbit, project_database: str, tmp_path: Path) -> None:
    credentials = bootstrap(orbit_server.site.database_url, application=tmp_path.name, namespace="contract")
    environ = {
        "PATH": os.environ["PATH"],
        "PYTHONPATH": str(ROOT / "sdk"),
        "PYTHONUNBUFFERED": "1",
        "DJANGO_SETTINGS_MODULE": "settings",
        "ORBIT_URL": orbit_server.url,
        "ORBIT_CREDENTIALS_FILE": str(credentials.path),
        "PROJECT_DATABASE_URL": project_database,
        "PROJECT_LOG": str(tmp_path / "tasks.log"),
    }
    python = python_of(f"django-{django}")
    log = tmp_path / "worker.log"

    def run(*arguments: str) -> subprocess.CompletedProcess[str]:
        command = [python, "-m", *arguments]
        return subprocess.run(command, cwd=PROJECT, env=environ, capture_output=True, text=True, check=False)

    migrated = run("django", "migrate", "--run-syncdb")
    assert migrated.returncode == 0, migrated.stderr
    with log.open("wb") as output:
        worker = subprocess.Popen(
            [python, "-m", "django", "orbit"], cwd=PROJECT, env=environ, stdout=output, stderr=output
        )
    try:
        cases = run("unittest", "discover", "--start-directory=cases", "--top-level-directory=.", "--pattern=*.py")
    finally:
        worker.kill()
        worker.wait()

    assert cases.returncode == 0, f"{cases.stderr}\nThe end of the worker's output:\n{log.read_text()[-2000:]}"
