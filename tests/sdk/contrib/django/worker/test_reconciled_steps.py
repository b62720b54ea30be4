"""A worker process dies inside a once step of a Django task, and another one finds out what happened."""

import pytest

from tests.sdk.shell import Shell
from tests.support.deadlines import DAY_SECONDS, age_leases
from tests.support.programs import program_source
from tests.support.sdk.django_project import Project

pytestmark = pytest.mark.processes
TASKS = program_source(__file__, "reconciled_steps_tasks")
BANK = program_source(__file__, "reconciled_steps_bank")


def test_another_process_reconciles_the_step_with_the_async_orm(orbit_server, tmp_path):
    Shell.in_new_namespace(tmp_path, orbit_server, "default")
    project = Project(tmp_path, orbit_server.url)
    (tmp_path / "shop/tasks.py").write_text(TASKS)
    (tmp_path / "shop/bank.py").write_text(BANK)
    project.manage("migrate", "--verbosity", "0")
    project.run("from shop import tasks; tasks.checkout.enqueue()")

    with project.client as client, project.worker("--processes", "2"):
        project.wait(lambda: list(tmp_path.glob("*.charge")))
        # Only once, because the other process may begin the second attempt right away.
        age_leases(orbit_server.site.database_url, client.credentials.queue_id("default"), DAY_SECONDS)
        project.wait(lambda: list(client.list_tasks(states=["SUCCEEDED"])))
        task = client.get_task(next(client.list_tasks(states=["SUCCEEDED"])).task_id)

    (charge,) = tmp_path.glob("*.charge")
    assert (task.result, task.attempts) == ([charge.stem, 1], 2)
