"""What Sentry and `result.errors` say about attempts that exceed their timeout, with a real node and worker."""

import json
import re

import pytest

from orbit_sdk.tasks.hangs import REPORT_AFTER_SECONDS
from orbit_sdk.worker.session.lease_clock import FINISH_GRACE_SECONDS, OVERDUE_SECONDS
from tests.sdk.shell import Shell
from tests.support.programs import program_source
from tests.support.sdk.django_project import Project
from tests.support.sdk.middleware_recipes import GUIDE, RECIPES, SETTINGS, settled

pytestmark = [pytest.mark.processes, pytest.mark.slow]
DSN = "http://key@sentry.invalid/1"
(INIT,) = re.findall(r"```python\n(import logging\n.*?)```", GUIDE, re.DOTALL)
TASKS = program_source(__file__, "hanging_tasks_tasks")
ENQUEUE = program_source(__file__, "hanging_tasks_enqueue")
READ_ERRORS = """
from shop import tasks
(error,) = tasks.in_thread.get_result(open("result").read()).wait(60).errors
assert error.traceback.startswith("Attempt 1 exceeded its timeout of 0.1 s, and the worker "), error
"""
EXPECTED = [  # the task, the exception, and a function in its stack
    ("blocks_its_loop", "TimeoutError", "call_provider"),
    ("ignores_cancellation", "TimeoutError", "await_provider"),
    ("in_process", "TimeoutError", "call_provider"),
    ("in_thread", "TimeoutError", "call_provider"),
    ("of_app", "TimeoutError", "await_provider"),
    ("of_app_stops", "CancelledError", "of_app_stops"),
    ("stops", "Cancelled", "stops"),
]


@pytest.fixture
def project(orbit_server, tmp_path):
    Shell.in_new_namespace(tmp_path, orbit_server, "default")
    project = Project(tmp_path, orbit_server.url)
    for name, text in {**RECIPES, "shop/tasks.py": TASKS}.items():
        (tmp_path / name).write_text(text)
    project.manage("migrate", "--verbosity", "0")
    with project.client:
        yield project


@pytest.fixture
def sentry(project):
    """Sentry's first event is slow, and uses up the five seconds that a task has to stop after its timeout."""
    with (project.folder / "settings.py").open("a") as settings:
        settings.write(SETTINGS + f"SENTRY_DSN = {DSN!r}\n" + INIT.replace("init(", "init(transport=ToFile, "))


def reported(project):
    """The task, the exception and the innermost function of the project, for each event that has an exception."""
    path = project.folder / "sentry"
    complete_lines = path.read_text().split("\n")[:-1] if path.exists() else []
    found = []
    for event in map(json.loads, complete_lines):
        if "exception" in event:
            error = event["exception"]["values"][-1]
            functions = [one["function"] for one in error["stacktrace"]["frames"] if one["module"] == "shop.tasks"]
            found.append((event["tags"]["task"].removeprefix("shop.tasks."), error["type"], functions[-1]))
    return sorted(found)


def test_each_attempt_that_exceeds_its_timeout_is_one_event_with_its_stack(project, sentry):
    with project.worker("--concurrency", "10"):
        try:
            project.manage("shell", "-c", ENQUEUE)
            project.wait(lambda: len(reported(project)) >= len(EXPECTED))
            project.manage("shell", "-c", READ_ERRORS)
        finally:
            (project.folder / "release").touch()

    assert reported(project) == EXPECTED


def test_a_hang_is_reported_before_its_process_is_killed():
    assert REPORT_AFTER_SECONDS + 2 <= FINISH_GRACE_SECONDS + OVERDUE_SECONDS


@pytest.mark.smoke
def test_a_timeout_that_is_set_for_one_call_cancels_a_coroutine(project):
    enqueue = """
from shop import tasks
result = tasks.without_timeout.using(timeout=0.5).enqueue().wait(60)
assert result.metadata["orbit_state"] == "FAILED", result.metadata
"""
    with project.worker():
        try:
            project.manage("shell", "-c", enqueue)
        finally:
            (project.folder / "release").touch()

    assert settled(project, "without_timeout").error.code == "ATTEMPT_TIMEOUT"
