"""`manage.py orbit --burst` on a host where nothing else ever runs."""

from contextlib import ExitStack

import pytest

from tests.support.databases import private_database
from tests.support.fixtures import copy_schema
from tests.support.programs import program_source
from tests.support.sdk.node_project import create_orbit_database, execute, project_on

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.each_engine, pytest.mark.timeout(600)]
TASKS = program_source(__file__, "burst_tasks")
OTHER = """
from orbit_sdk.contrib.django import task

@task
def undeclared():
    print("ran undeclared")
"""
BEGIN = "from django.core.management import call_command as run; run('migrate'); import jobs.tasks as t; t.begin()"
STATES = "SELECT state, COUNT(*) FROM orbit_task GROUP BY state ORDER BY state"
SHIFT_US = 25 * 3600 * 10**6


def test_each_burst_runs_what_has_come_due_and_cleans_up(tmp_path):
    with ExitStack() as stack:
        url = stack.enter_context(private_database("burst"))
        project = project_on(url, tmp_path, stack)
        (tmp_path / "jobs/tasks.py").write_text(TASKS)
        (tmp_path / "jobs/other.py").write_text(OTHER)
        project.manage("shell", "-c", BEGIN)
        create_orbit_database(url)
        copy_schema(project.database_url)

        first = project.manage("orbit", "--burst")

        assert project.rows(STATES) == [("SCHEDULED", 1), ("SUCCEEDED", 5)], first
        assert project.rows("SELECT payload FROM orbit_task WHERE is_sensitive") == [("null",)]

        execute(
            project.database_url,
            "UPDATE orbit_task SET available_at = created_at WHERE state = 'SCHEDULED'",
            f"UPDATE orbit_plan SET next_fire_at = next_fire_at - {SHIFT_US}, activated_at = activated_at - {SHIFT_US}",
        )
        second = project.manage("orbit", "--burst", "--processes", "1")

        assert project.rows(STATES) == [("SUCCEEDED", 9)], second
        assert "ERROR" not in first + second
