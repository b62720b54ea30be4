"""`Snooze` in each kind of Django task, with real processes and in the in-memory Orbit."""

import json
from contextlib import ExitStack

import pytest

from tests.support.databases import private_database
from tests.support.fixtures import copy_schema
from tests.support.programs import program_source
from tests.support.sdk.node_project import SECONDS, project_on

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.postgresql_only("is what most projects use")]

SETTINGS = """
OPTIONS["MIDDLEWARE"] = ["jobs.tasks.note_snoozes"]
"""
TASKS = program_source(__file__, "snoozes_tasks")
PROGRAM = program_source(__file__, "snoozes_program")


def output_of(project, function):
    return json.loads(project.manage("shell", "-v0", "-c", f"import program; program.{function}()").splitlines()[-1])


def test_each_kind_of_task_runs_again_without_a_retry(tmp_path):
    with ExitStack() as stack:
        url = stack.enter_context(private_database("snoozes"))
        copy_schema(url)
        project = project_on(url, tmp_path, stack)
        (tmp_path / "jobs/tasks.py").write_text(TASKS)
        (tmp_path / "program.py").write_text(PROGRAM)
        with (tmp_path / "settings.py").open("a") as settings:
            settings.write(SETTINGS)
        project.manage("migrate")
        found = output_of(project, "without_worker")
        service = project.start("service")
        stack.callback(service.process.wait, SECONDS)
        stack.callback(service.process.terminate)
        service.wait_until_ready()
        found["real"] = output_of(project, "on_worker")

    assert found["real"] == found["memory"] == [3, 3, 3, 3, 3, [1, 3]]
    assert found["seen"] == ["atomic", "blocking", "coroutine", "in_child"]
    assert found["immediate"] == "FAILED"
    assert "Traceback" not in service.output()
