"""A Django project with a halted sequence moves to another database, as docs/server/moving-a-tenant.md says."""

import re
from contextlib import ExitStack

import pytest

from tests.support.databases import private_database
from tests.support.fixtures import copy_schema
from tests.support.sdk.node_project import SECONDS, TASKS, Project
from tests.support.waiting import eventually

LEDGER = """
@task(sequence_key="ledger")
def book(number):
    if not Path("repaired").exists() and number == 1:
        raise ValueError
    with open("order", "a") as order:
        order.write(f"{number} ")
"""
BOOK = "sys.modules['jobs.tasks'].book"


@pytest.mark.slow
@pytest.mark.database
@pytest.mark.each_engine
def test_no_call_passes_a_halted_head(tmp_path):
    with ExitStack() as stack:
        old_url, new_url = (stack.enter_context(private_database(name)) for name in ("moved_from", "moved_to"))
        copy_schema(old_url)
        copy_schema(new_url)
        project = Project(tmp_path, old_url, stack)
        (tmp_path / "jobs/tasks.py").write_text(TASKS + LEDGER)
        project.manage("migrate")
        old = project.start("old")
        old.wait_until_ready()
        web = project.web()
        web(f"bool({BOOK}.enqueue(1).wait(200))")

        project.manage("orbit_cli", "queue", "limits", "default", "--max-unfinished", "0")
        second = web(f"{BOOK}.enqueue(2).id")
        status = project.manage("orbit_cli", "status")
        assert "the sequence ledger is halted; `python manage.py orbit_cli sequence halted`" in status
        (head,) = re.findall(r"\b[0-9a-f]{32}\b", project.manage("orbit_cli", "sequence", "halted"))
        (tmp_path / "repaired").touch()
        replay = project.manage("orbit_cli", "task", "replay", head, "--key", "repaired").split()[-1]
        eventually(lambda: "SUCCEEDED" in project.manage("orbit_cli", "task", "show", replay), SECONDS)
        assert "halted" not in project.manage("orbit_cli", "status")
        old.process.terminate()
        old.process.wait(SECONDS)

        project.node["DATABASE_URL"] = new_url
        refusal = project.manage("orbit", "--no-relay", status=2)
        project.manage("orbit_confirm_database", re.findall(r"orbit_confirm_database (\w+)", refusal)[0])
        project.start("new").wait_until_ready()
        project.web()(f"value_of({BOOK}, {second!r})")

    assert (tmp_path / "order").read_text().split() == ["1", "2"]
