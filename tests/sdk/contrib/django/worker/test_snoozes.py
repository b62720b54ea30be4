"""`Snooze` in each kind of Django task, with real processes and in the in-memory Orbit."""

import json
from contextlib import ExitStack

import pytest

from tests.support.databases import private_database
from tests.support.fixtures import copy_schema
from tests.support.sdk.node_project import SECONDS, project_on

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.postgresql_only("is what most projects use")]

SETTINGS = """
OPTIONS["MIDDLEWARE"] = ["jobs.tasks.note_snoozes"]
"""
TASKS = """
from contextlib import contextmanager
from django.db import connection
from orbit_sdk import Snooze
from orbit_sdk.contrib.django import task

seen = set()

@contextmanager
def note_snoozes(context):
    try:
        yield
    except Snooze:
        seen.add(context.task_result.task.name)
        raise

def call(context):
    if context.attempt < 3:
        raise Snooze("0.2", hold="queue")
    return context.attempt

@task(takes_context=True)
def blocking(context):
    return call(context)

@task(takes_context=True)
async def coroutine(context):
    return call(context)

@task(takes_context=True, process=True)
def in_child(context):
    return call(context)

@task(takes_context=True, atomic=True, retry=1)
def atomic(context, table):
    connection.cursor().execute(f"CREATE TABLE {table} (id int)")  # It fails unless earlier attempts rolled back.
    return call(context)

@task(takes_context=True, steps=True, retry=1)
def workflow(context):
    return [context.step("before", lambda: context.attempt), context.using(once=True).step("call", call, context)]

@task(takes_context=True, steps=True, retry=1)
async def async_workflow(context):
    return await context.using(atomic=True).step("call", call, context)
"""
PROGRAM = """
import json
from django.test import override_settings
from jobs import tasks
from orbit_sdk.contrib.django import compat
from orbit_sdk.testing import orbit_in_memory

def enqueue(table):
    plain = tasks.blocking, tasks.coroutine, tasks.in_child, tasks.async_workflow, tasks.workflow
    return [tasks.atomic.enqueue(table), *(one.enqueue() for one in plain)]

def values(results):
    return [str(one.errors) if one.wait(200).errors else one.return_value for one in results]

def on_worker():
    print(json.dumps(values(enqueue("on_worker"))))

def without_worker():
    with orbit_in_memory() as orbit:
        results = enqueue("in_memory")
        for _ in range(13):
            orbit.run_pending()
            orbit.advance(1)
        found = {"memory": values(results), "seen": sorted(tasks.seen)}
    package = compat.TaskResult.__module__.rpartition(".")[0]
    with override_settings(TASKS={"default": {"BACKEND": f"{package}.backends.immediate.ImmediateBackend"}}):
        found["immediate"] = tasks.blocking.enqueue().status
    print(json.dumps(found))
"""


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
