"""`on_failure` runs once for every cause, in a project with `NODE` and real processes."""

from contextlib import ExitStack

import pytest

from tests.support.databases import private_database
from tests.support.deadlines import end_current_leases
from tests.support.fixtures import copy_schema
from tests.support.programs import program_source
from tests.support.sdk.node_project import SECONDS, TASKS, command_of, create_orbit_database, project_on
from tests.support.waiting import eventually

FAILING = program_source(__file__, "on_failure_failing")
LATE = """
from jobs.tasks import task

@task(on_failure="jobs.tasks.failed")
def undeclared(name):
    raise ValueError
"""
WITH_WORKER = [
    *(f"{name} FAILED ValueError" for name in ("export", "awaited", "atomic", "sensitive", "undeclared")),
    "killed FAILED WORKER_LOST",
    "canceled CANCELED None",
    "decided FAILED RECONCILED_AS_FAILED",
    "refused REFUSED IDEMPOTENCY_CONFLICT",
]
WITHOUT_WORKER = ["lost FAILED WORKER_LOST", "unsent CANCELED None", "expired EXPIRED None"]
TASKS_OF = (
    "SELECT task_id, state FROM orbit_task JOIN orbit_handler USING (handler_ref) WHERE handler = 'jobs.tasks.%s'"
)


@pytest.mark.slow
@pytest.mark.database
@pytest.mark.each_engine
def test_every_cause_has_one_call_and_will_retry_agrees_with_the_server(tmp_path):
    with ExitStack() as stack:
        url = stack.enter_context(private_database("on_failure"))
        project = project_on(url, tmp_path, stack)
        create_orbit_database(url)
        copy_schema(project.database_url)
        (tmp_path / "jobs/tasks.py").write_text(TASKS + FAILING)
        (tmp_path / "jobs/late.py").write_text(LATE)
        project.manage("migrate")
        first, web = project.start("first"), project.web()
        first.wait_until_ready()

        web("sys.modules['jobs.tasks'].fail()")
        eventually(
            lambda: [state for _, state in project.rows(TASKS_OF % "failed")] == ["SUCCEEDED"] * len(WITH_WORKER),
            SECONDS,
            describe=first.output,
        )
        web("sys.modules['jobs.tasks'].export.enqueue('lost').id")
        project.runner_of("lost")
        (node,) = first.nodes()
        first.process.kill()
        eventually(lambda: not command_of(node), SECONDS)
        end_current_leases(project.database_url)
        web("sys.modules['jobs.tasks'].fail_without_worker()")
        project.manage("orbit", "--burst")

        assert sorted((tmp_path / "calls").read_text().splitlines()) == sorted(WITH_WORKER + WITHOUT_WORKER)
        retried = {f"{task_id}.{state == 'SCHEDULED'}" for task_id, state in project.rows(TASKS_OF % "borderline")}
        assert {path.name for path in tmp_path.glob("*.[TF]*")} == retried
