"""A worker process dies inside a once step of a Django task, and another one finds out what happened."""

import pytest

from tests.sdk.shell import Shell
from tests.support.deadlines import DAY_SECONDS, age_leases
from tests.support.sdk.django_project import Project

pytestmark = pytest.mark.processes
TASKS = """
import uuid
from orbit_sdk.contrib.django import task

@task(takes_context=True, steps=True)
async def checkout(context):
    from shop import bank  # The process that is asked has not imported it.
    return await context.step("charge", bank.charge, uuid.uuid4().hex, once=True, reconcile=bank.find)
"""
BANK = """
import os, signal
from orbit_sdk import Done, NotDone
from orbit_sdk.contrib.django.models import OutboxEntry

def charge(reference):
    open(f"{reference}.charge", "x").close()
    os.kill(os.getpid(), signal.SIGKILL)

async def find(reference):
    return Done([reference, await OutboxEntry.objects.acount()]) if os.path.exists(f"{reference}.charge") else NotDone()
"""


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
