"""A waiting workflow resumes after `set-policy`, which changes the levels of its children's priorities."""

from contextlib import ExitStack

import pytest

from tests.support.programs import program_source
from tests.support.sdk.celery_project import celery_project

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.processes, pytest.mark.timeout(600)]
SETTINGS = """
OPTIONS["POLICY"] = os.environ.get("POLICY", "AGED")
"""
TASKS = program_source(__file__, "workflow_policy_change_tasks")


def test_the_workflow_keeps_its_children(tmp_path):
    with ExitStack() as stack:
        project = celery_project(tmp_path, stack, tasks=TASKS, settings=SETTINGS)
        web = project.web()
        result_id = web("parent.enqueue().id")
        project.manage("orbit", "--burst")

        set_policy = ("orbit_server", "orbit_namespace", "set-policy", "django", "production", "STRICT")
        project.manage(*set_policy, POLICY="STRICT")
        web(f"parent.get_result({result_id!r}).signal('approved')")
        project.manage("orbit", "--burst", POLICY="STRICT")

        assert list(project.rows("SELECT state, error_code FROM orbit_task")) == [("SUCCEEDED", None)] * 4
