"""A deploy changes the policy, rate limits and queue limits of a project that has a backlog."""

from contextlib import ExitStack

import pytest

from tests.support.programs import program_source
from tests.support.sdk.celery_project import celery_project
from tests.support.sdk.node_project import SECONDS, execute
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.processes, pytest.mark.timeout(600)]
SETTINGS = """
CELERY_BROKER_TRANSPORT_OPTIONS = {"priority_order": "rabbitmq"}
TASKS["default"]["QUEUES"] = ["default", "mail"]
if "DEPLOYED" not in os.environ:
    OPTIONS |= {"POLICY": "AGED", "QUEUE_LIMITS": {"mail": {"max_running": 7}, "default": {"max_running": 0}}}
else:
    OPTIONS["QUEUE_LIMITS"] = {"default": {}}
"""
TASKS = program_source(__file__, "backlog_deploy_tasks")
SET_POLICY = ("orbit_server", "orbit_namespace", "set-policy", "django", "production", "STRICT")


def test_a_backlog_follows_the_deployed_settings(tmp_path):
    with ExitStack() as stack:
        project = celery_project(tmp_path, stack, tasks=TASKS, settings=SETTINGS)
        assert project.web()("send()").count("Under the policy AGED") == 1

        def states():
            return dict(project.rows("SELECT state, COUNT(*) FROM orbit_task GROUP BY state"))

        old = project.start("old", "orbit", "--concurrency=1")
        old.wait_until_ready()
        eventually(lambda: states() == {"SUCCEEDED": 2, "SCHEDULED": 6, "READY": 62}, SECONDS, describe=states)
        old.process.terminate()
        assert old.process.wait(SECONDS) == 0
        low = "state = 'READY' AND priority = 1"
        execute(project.database_url, f"UPDATE orbit_task SET available_at = available_at - 300000000 WHERE {low}")

        project.manage(*SET_POLICY, DEPLOYED="1")
        log = project.manage("orbit", "--burst", "--concurrency=1", DEPLOYED="1")

        assert (tmp_path / "order").read_text().split() == ["urgent"] * 2 + ["low"] * 60
        assert states() == {"SUCCEEDED": 70}
        assert "'mail' is not in QUEUE_LIMITS, and keeps its limits: max_running 7" in log
