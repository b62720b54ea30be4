"""A waiting workflow resumes after `set-policy`, which changes the levels of its children's priorities."""

from contextlib import ExitStack

import pytest

from tests.support.sdk.celery_project import celery_project

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.processes, pytest.mark.timeout(600)]
SETTINGS = """
OPTIONS["POLICY"] = os.environ.get("POLICY", "AGED")
"""
TASKS = """
from orbit_sdk.contrib.django import task

@task
def child(): ...

@task(takes_context=True, steps=True)
def parent(context):
    for priority in (-10, 0, 1):
        context.publish(child.using(priority=priority))
    context.wait_for("approved")
"""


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
