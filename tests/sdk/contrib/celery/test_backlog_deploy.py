"""A deploy changes the policy, rate limits and queue limits of a project that has a backlog."""

from contextlib import ExitStack

import pytest

from tests.support.sdk.celery_project import celery_project
from tests.support.sdk.node_project import SECONDS, execute
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.processes, pytest.mark.timeout(600)]
SETTINGS = """
TASKS["default"]["QUEUES"] = ["default", "mail"]
if "DEPLOYED" not in os.environ:
    OPTIONS |= {"POLICY": "AGED", "QUEUE_LIMITS": {"mail": {"max_running": 7}, "default": {"max_running": 0}}}
else:
    OPTIONS["QUEUE_LIMITS"] = {"default": {}}
"""
TASKS = """
import os
from unittest import TestCase
from celery import shared_task
from orbit_sdk.contrib.celery.worker import rate_limits

rate_limits.CHECK_SECONDS = 0.5
IS_DEPLOYED = "DEPLOYED" in os.environ

@shared_task(rate_limit=None if IS_DEPLOYED else "1/h")
def removed(): ...

@shared_task(rate_limit="10/s" if IS_DEPLOYED else "1/h")
def raised(): ...

@shared_task(queue="default")
def note(name):
    with open("order", "a") as file:
        print(name, file=file)

def send():
    for task in [removed, raised] * 4:
        task.delay()
    for _ in range(60):
        note.delay("low")
    with TestCase().assertLogs("orbit_sdk.celery") as logs:
        for _ in range(2):
            note.apply_async(["urgent"], priority=9)
    return " ".join(logs.output)
"""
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
