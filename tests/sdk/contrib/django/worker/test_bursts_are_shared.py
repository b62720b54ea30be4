"""The worker processes of a project share the long tasks of one `enqueue_many()`."""

from contextlib import ExitStack

import pytest

from tests.support.programs import program_source
from tests.support.sdk.celery_project import celery_project
from tests.support.sdk.node_project import SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.processes]
TASKS = program_source(__file__, "bursts_are_shared_tasks")
WORKERS = "SELECT COUNT(*) FROM orbit_worker_session WHERE connection_id IS NOT NULL AND capacity = 10"
RUNNING = "SELECT COUNT(*) FROM orbit_task WHERE state = 'RUNNING' GROUP BY session_id"


def test_no_process_gets_more_than_five_of_nine(tmp_path):
    with ExitStack() as stack:
        project = celery_project(tmp_path, stack, tasks=TASKS, settings="")
        service = project.start("service", "orbit", "--processes=3", "--concurrency=10")
        stack.callback(service.process.wait, SECONDS)
        stack.callback(service.process.terminate)
        stack.callback((tmp_path / "release").touch)
        service.wait_until_ready()
        eventually(lambda: project.rows(WORKERS) == [(3,)], SECONDS, describe=service.output)

        project.web()("len(render.enqueue_many([((number,), {}) for number in range(9)]))")

        eventually(lambda: sum(count for (count,) in project.rows(RUNNING)) == 9, SECONDS, describe=service.output)
        assert max(count for (count,) in project.rows(RUNNING)) <= 5
