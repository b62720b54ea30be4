"""With a real worker, nothing in a sequence starts beside a task that ignores a time limit or a cancel."""

from contextlib import ExitStack

import pytest

from tests.support.databases import private_database
from tests.support.fixtures import copy_schema
from tests.support.sdk.node_project import FAST_SCANS, TASKS, create_orbit_database, project_on

STUBBORN = """
import asyncio
from datetime import timedelta
from django.utils import timezone
from orbit_sdk import RetryPolicy

def note(name, text):
    with open(f"{name}.order", "a") as order:
        order.write(f"{text} ")

@task
def failed(*arguments, **options):
    Path("on_failure was called").touch()

def work(name):
    note(name, "start")
    while not Path(f"{name}.go").exists():
        time.sleep(0.05)
    note(name, "end")

@task(on_failure=failed)
def blocking(name):
    work(name)

@task(on_failure=failed)
async def awaited(name):
    note(name, "start")
    while not Path(f"{name}.go").exists():
        try:
            await asyncio.sleep(0.05)
        except asyncio.CancelledError:
            continue
    note(name, "end")

@task(atomic=True)
def atomic(name):
    work(name)

@task(process=True)
def forked(name):
    work(name)

@task
def follow(name):
    note(name, "next")

RETRY = {"retry": RetryPolicy.safe(2, initial_backoff_ms=0)}
CASES = {
    "expires": blocking.using(expires_in=8, **RETRY),
    "expires_once": blocking.using(expires_in=8),
    "timeout": blocking.using(timeout=1, **RETRY),
    "timeout_once": blocking.using(timeout=1),
    "canceled": blocking.using(**RETRY),
    "async_expires": awaited.using(expires_in=8, **RETRY),
    "async_timeout": awaited.using(timeout=1, **RETRY),
    "atomic": atomic.using(expires_in=8, **RETRY),
    "process": forked.using(expires_in=8, **RETRY),
}

def run(names):
    heads = {name: CASES[name].using(sequence_key=name).enqueue(name) for name in names}
    followers = {name: follow.using(sequence_key=name).enqueue(name) for name in names}
    while not Path("canceled.order").exists():
        time.sleep(0.05)
    heads["canceled"].cancel()
    # The process is killed. The last task is due well after every handler has lost its slot and a lease has passed.
    followers["process"].wait(200)
    follow.using(run_after=timezone.now() + timedelta(seconds=9)).enqueue("clock").wait(200)
    client = blocking.get_backend().client
    attempts = {name: list(client.task_attempts(client.get_task(head.id).task_id)) for name, head in heads.items()}
    for name in names:
        Path(f"{name}.go").touch()
    for follower in followers.values():
        follower.wait(30)
    return {name: [attempts[name][0].still_running, client.get_task(head.id).state] for name, head in heads.items()}
"""
RETURNING = ["expires", "expires_once", "timeout", "timeout_once", "async_expires", "async_timeout"]


@pytest.mark.slow
@pytest.mark.database
@pytest.mark.each_engine
def test_the_next_task_and_the_retry_wait_until_the_code_has_stopped(tmp_path):
    with ExitStack() as stack:
        url = stack.enter_context(private_database("overlaps"))
        project = project_on(url, tmp_path, stack)
        short = {"ORBIT_LEASE_MS": 4000, "ORBIT_RESERVATION_MS": 3000, "ORBIT_FINISH_GRACE_MS": 1000}
        project.node["SETTINGS"] = FAST_SCANS | short
        create_orbit_database(url)
        copy_schema(project.database_url)
        (tmp_path / "jobs/tasks.py").write_text(TASKS + STUBBORN)
        project.manage("migrate")
        project.start("only", "orbit", "--concurrency", "12").wait_until_ready()
        # On SQLite, a transaction that hangs would block the whole project.
        names = [*RETURNING, "canceled", "process", *([] if url.startswith("sqlite") else ["atomic"])]

        outcomes = project.web()(f"sys.modules['jobs.tasks'].run({names})")

    orders = {name: (tmp_path / f"{name}.order").read_text().split() for name in names}
    assert orders == {name: ["start", "end", "next"] for name in names} | {"process": ["start", "next"]}
    assert {name: outcomes[name] for name in RETURNING} == {name: [True, "SUCCEEDED"] for name in RETURNING}
    assert outcomes["process"] == [False, "EXPIRED"]
    if "atomic" in names:
        assert outcomes["atomic"] == [True, "SUCCEEDED"]
    assert not (tmp_path / "on_failure was called").exists()
