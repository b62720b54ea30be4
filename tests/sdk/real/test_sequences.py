"""Sequences keep their order from the caller to the worker, in two copies of a project with `NODE`."""

from contextlib import ExitStack

import pytest

from tests.support.databases import private_database
from tests.support.fixtures import copy_schema
from tests.support.sdk.node_project import TASKS, create_orbit_database, project_on

ORDERED = """
from django.db import transaction
from orbit_sdk import RetryPolicy

OPTIONS = {"retry": RetryPolicy.safe(2, initial_backoff_ms=200), "sequence_key": lambda name, number: name}

def record(name, number):
    if number == 2 and not Path(f"{name}.failed").exists():
        Path(f"{name}.failed").touch()
        raise ValueError
    with open(f"{name}.order", "a") as order:
        order.write(f"{number} ")

@task(**OPTIONS)
def blocking(name, number):
    record(name, number)

@task(**OPTIONS)
async def awaited(name, number):
    record(name, number)

@task(atomic=True, **OPTIONS)
def atomic(name, number):
    record(name, number)

@task(process=True, **OPTIONS)
def forked(name, number):
    record(name, number)

@task(steps=True, takes_context=True, sequence_key="parent")
def parent(context):
    context.gather([context.child(blocking, ["children", number]) for number in range(35)])

def run():
    with transaction.atomic():
        kinds = [(blocking, awaited, atomic, forked)[n % 4].enqueue("kinds", n) for n in range(10)]
        fair = [blocking.using(fairness_key=str(n // 70), priority=n).enqueue("fair", n) for n in range(80)]
    once = blocking.using(retry=1, key=lambda name, number: f"{name}/{number}")
    halted = once.enqueue_many([(("halted", n), {}) for n in range(5)])
    skipped = once.using(sequence_on_failure="continue").enqueue_many([(("skipped", n), {}) for n in range(5)])
    for result in (parent.enqueue(), kinds[-1], fair[-1], halted[2], skipped[-1]):
        result.wait(200)
    client = blocking.get_backend().client
    reason = client.get_task(halted[-1].id).waiting.reason
    client.replay_task("again", client.get_task(halted[2].id).task_id)
    halted[-1].wait(200)
    return reason
"""


@pytest.mark.slow
@pytest.mark.database
@pytest.mark.each_engine
def test_retries_fairness_keys_and_a_replay_keep_the_order(tmp_path):
    with ExitStack() as stack:
        url = stack.enter_context(private_database("sequences"))
        project = project_on(url, tmp_path, stack)
        create_orbit_database(url)
        copy_schema(project.database_url)
        (tmp_path / "jobs/tasks.py").write_text(TASKS + ORDERED)
        project.manage("migrate")
        project.start("first").wait_until_ready()
        project.start("second").wait_until_ready()

        assert project.web()("sys.modules['jobs.tasks'].run()") == "SEQUENCE"

    orders = {path.stem: list(map(int, path.read_text().split())) for path in tmp_path.glob("*.order")}
    counts = {"kinds": 10, "fair": 80, "halted": 5, "children": 35}
    assert orders == {name: list(range(count)) for name, count in counts.items()} | {"skipped": [0, 1, 3, 4]}
