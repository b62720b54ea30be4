"""After a restore, `on_failure` and `on_settled` tasks that may have run are as careful as any other task."""

from contextlib import ExitStack

import pytest

from tests.support import backups
from tests.support.databases import private_database
from tests.support.fixtures import copy_schema
from tests.support.sdk.node_project import TASKS, create_orbit_database, project_on

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.each_engine, pytest.mark.timeout(900)]
JOBS = """
from datetime import timedelta
from django.utils import timezone
from orbit_sdk import Unknown
from orbit_sdk.contrib.django.models import FeedPosition, OutboxEntry

def effect(name):
    with open("effects.txt", "a") as file:
        file.write(name + " ")

@task
def refund(name):
    effect(name)

@task(retry=2)
def safe_refund(name):
    effect(name)

@task
def ship(name, outcome):
    effect(name)

@task(retry=1, on_failure=refund)
def charge(name):
    if name != "good":
        raise ValueError

@task(retry=1, on_failure=safe_refund)
def rent(name):
    raise ValueError

@task(on_settled=None if "IS_BEHIND" in os.environ else ship)
def order(name):
    raise Unknown

def tomorrow(name):
    return charge.using(run_after=timezone.now() + timedelta(days=1)).enqueue(name).id

@task(retry=1)
def settle(result_id):
    client = order.get_backend().client
    unknown = client.get_task(result_id)
    client.reconcile_task(unknown.task_id, unknown.revision, "SUCCEEDED", "The bank confirmed it.")

def enqueue_before_backup():
    FeedPosition.objects.filter(pk=1).delete()  # No worker has read the first decision yet.
    charge.enqueue("failed")
    rent.enqueue("safe")
    OutboxEntry.objects.filter(key="taken").delete()
    charge.using(key="taken").enqueue("refused")
    return tomorrow("canceled-unsent")
"""
JOB = "sys.modules['jobs.tasks']"
IN_DOUBT = ["canceled", "canceled-unsent", "failed", "refused", "settled-after", "settled-before"]


def test_a_follow_up_task_that_may_have_run_is_unknown_unless_it_is_safe_to_repeat(tmp_path):
    with ExitStack() as stack:
        url = stack.enter_context(private_database("followers"))
        project, effects = project_on(url, tmp_path, stack), tmp_path / "effects.txt"
        files = {database: tmp_path / f"backup{n}" for n, database in enumerate({url, project.database_url})}
        (tmp_path / "jobs/tasks.py").write_text(TASKS + JOBS)
        create_orbit_database(url)
        copy_schema(project.database_url)
        project.manage("migrate")
        web = project.web()
        web(f"{JOB}.charge.using(key='taken').enqueue('good').id")
        delayed = [web(f"{JOB}.tomorrow('canceled')")]
        before, after = (web(f"{JOB}.order.enqueue('settled-{when}').id") for when in ("before", "after"))
        project.manage("orbit", "--burst")

        def cancel_settle_and_work():
            for result_id in delayed:
                web(f"{JOB}.charge.get_result({result_id!r}).cancel() and None")
            web(f"{JOB}.settle.enqueue({after!r}).id")
            project.manage("orbit", "--burst")

        web(f"{JOB}.settle.enqueue({before!r}).id")
        project.manage("orbit", "--burst", IS_BEHIND="1")
        delayed.append(web(f"{JOB}.enqueue_before_backup()"))
        for database, file in files.items():
            backups.back_up(database, file)
        cancel_settle_and_work()
        assert sorted(effects.read_text().split()) == sorted([*IN_DOUBT, "safe"])

        effects.write_text("")
        web("django.db.connections.close_all()")
        for database, file in files.items():
            backups.restore(database, file)
        project.manage("orbit_recover")
        project.manage("orbit_recover", "--resume")
        web = project.web()
        web(f"{JOB}.charge.enqueue('new').id")
        cancel_settle_and_work()

        assert sorted(effects.read_text().split()) == ["new", "safe"]
        unknown = project.rows("SELECT error_code FROM orbit_task WHERE state = 'UNKNOWN'")
        assert unknown == [("RESTORED",)] * len(IN_DOUBT)
