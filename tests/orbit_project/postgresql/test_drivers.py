"""The backend works with psycopg2 as it does with psycopg 3."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from orbit_project.config.database_urls import parse_database_url
from orbit_project.config.databases import driver_problem
from tests.support.programs import program_source
from tests.support.server import ROOT

# Django picks its driver on import. The tests' own connections still need psycopg 3.
PYTEST_WITH_PSYCOPG2 = program_source(__file__, "drivers_pytest_with_psycopg2")


@pytest.mark.slow
@pytest.mark.database
@pytest.mark.postgresql_only("tests its other driver")
def test_the_backend_passes_its_tests_with_psycopg2():
    files = [Path(__file__).with_name(name) for name in ("test_sessions.py", "test_server.py")]
    environ = {name: value for name, value in os.environ.items() if not name.startswith(("ORBIT_TEST_RUN", "PYTEST_"))}
    command = [sys.executable, "-c", PYTEST_WITH_PSYCOPG2, "-q", "--tb=short", "-p", "no:cacheprovider", *files]

    done = subprocess.run(command, env=environ, cwd=ROOT, capture_output=True, text=True, check=False)

    assert done.returncode == 0 and "skipped" not in done.stdout, done.stdout + done.stderr


def test_either_driver_is_enough(monkeypatch):
    urls = [parse_database_url("postgres://u@h/d")]
    monkeypatch.setitem(sys.modules, "psycopg", None)
    assert driver_problem(urls) is None

    monkeypatch.setitem(sys.modules, "psycopg2", None)
    assert 'pip install "psycopg[binary]"' in driver_problem(urls)
