"""Steps, child processes and the recipes of the middleware guide, in a Django project with a real worker and node."""

import json
import os
import signal

import pytest

from tests.sdk.shell import Shell
from tests.support.programs import program_source
from tests.support.sdk.django_project import Project
from tests.support.sdk.middleware_recipes import RECIPES, SETTINGS, settled

pytestmark = pytest.mark.processes
TASKS = program_source(__file__, "task_context_processes_tasks")
ENQUEUE = """
from django.utils import translation
from shop import caller, tasks
caller.current_tenant.set("acme")
translation.activate("de")
tasks.in_process.enqueue_many([((), {})]); tasks.count.enqueue(); tasks.broken.enqueue(); tasks.fulfil.enqueue(7)
assert tasks.print_label.enqueue(0).kwargs["_caller"] == {"tenant": "acme", "language": "de"}
"""
READ_RESULT = """
from shop import tasks
result = tasks.fulfil.get_result({reference!r})
assert result.status == "SUCCESSFUL" and len(result.errors) == 1, result  # Only the lost attempt has an error.
assert tasks.print_label.get_result({child!r}).return_value.startswith("label")
"""


@pytest.fixture
def project(orbit_server, tmp_path):
    Shell.in_new_namespace(tmp_path, orbit_server, "default")
    project = Project(tmp_path, orbit_server.url)
    for name, text in {**RECIPES, "shop/tasks.py": TASKS}.items():
        (tmp_path / name).write_text(text)
    with (tmp_path / "settings.py").open("a") as settings:
        settings.write(SETTINGS)
    # As in Django's own manage.py. Otherwise the template would run the command too, and could not fork.
    manage, last_line = tmp_path / "manage.py", "execute_from_command_line(sys.argv)"
    manage.write_text(manage.read_text().replace(last_line, f'if __name__ == "__main__":\n    {last_line}'))
    project.manage("migrate", "--verbosity", "0")
    with project.client:
        yield project


@pytest.mark.slow
def test_a_project_uses_processes_and_middleware_and_charges_once_although_its_worker_is_killed(project):
    client, charges = project.client, project.folder / "charges"
    project.manage("shell", "-c", ENQUEUE)

    with project.worker():
        in_process, count, broken = (settled(project, name) for name in ("in_process", "count", "broken"))
        project.wait(lambda: charges.exists() and charges.read_text())
        worker = int(charges.read_text())
        os.kill(worker, signal.SIGKILL)
    with project.worker():
        unknown = settled(project, "fulfil")
        assert (unknown.state, unknown.error.details["step"]) == ("UNKNOWN", "charge")
        client.reconcile_task(unknown.task_id, unknown.revision, "CONTINUE", reason="seen", step="charge", result="R-7")
        project.wait(lambda: any(item.state == "WAITING" for item in client.task_attempts(unknown.task_id)))
        client.signal_task("approval", unknown.task_id, "approved", "ada")
        done = settled(project, "fulfil")

    assert done.result == ["R-7", "ada", ["label 0", "label 1", "label 2"]]
    assert charges.read_text() == f"{worker}\n"
    child = next(client.list_tasks(parent_task_id=done.task_id))
    project.manage("shell", "-c", READ_RESULT.format(reference=done.payload["id"], child=child.task_id))

    assert in_process.result[1:4] == [True, "acme", "de"]
    entries, [[app_process, app_entries, app_loaded_by]] = count.result
    assert entries
    assert app_entries
    assert worker not in (in_process.result[0], app_process)
    assert in_process.result[4] != in_process.result[0] and app_loaded_by != app_process  # Both were forked.

    assert (broken.state, broken.attempts) == ("FAILED", 1)
    events = [json.loads(line) for line in (project.folder / "sentry").read_text().splitlines()]
    (event,) = [event for event in events if "exception" in event]
    assert (event["exception"]["values"][-1]["type"], event["tags"]["task"]) == ("ValueError", "shop.tasks.broken")
