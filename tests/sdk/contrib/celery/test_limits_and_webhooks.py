"""Declared queue limits and webhooks in a project whose `celery worker` runs the server."""

from contextlib import ExitStack

import pytest

from tests.support.programs import program_source
from tests.support.receiver import Receiver
from tests.support.sdk.celery_project import celery_project
from tests.support.sdk.node_project import SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.processes]

SETTINGS = """
TASKS["default"]["QUEUES"] = ["default", "mail"]
del OPTIONS["POLICY"]
OPTIONS["QUEUE_LIMITS"] = {"mail": {"max_running": 0}}
"""
TASKS = program_source(__file__, "limits_and_webhooks_tasks")
ADD_WEBHOOK = program_source(__file__, "limits_and_webhooks_add_webhook")


def test_limits_hold_from_the_start_and_webhooks_carry_the_stored_ids(tmp_path):
    with Receiver() as receiver, ExitStack() as stack:
        project = celery_project(tmp_path, stack, tasks=TASKS, settings=SETTINGS)
        project.environ |= {"ORBIT_WEBHOOK_SECRET": "whsec_c2VjcmV0", "ORBIT_WEBHOOK_NETWORKS": "127.0.0.1"}
        web = project.web()
        held = web("of_django.using(queue_name='mail').enqueue().id")
        log = tmp_path / "worker.log"
        with log.open("wb") as file:
            worker = project.popen("-m", "celery", "-A", "jobs", "worker", "-P", "threads", stdout=file, stderr=file)
        eventually(lambda: "changed max_running from None to 0" in log.read_text(), SECONDS, describe=log.read_text)
        project.manage("orbit_server", "shell", "-c", ADD_WEBHOOK, RECEIVER=receiver.url)

        stored = web("[of_django.enqueue().id, of_celery.delay().id, of_celery.apply_async(task_id='order 1').id]")

        eventually(
            lambda: len({one["data"]["task_id"] for one in receiver.bodies}) >= 3, SECONDS, describe=log.read_text
        )
        assert {one["data"]["result_id"] for one in receiver.bodies} == set(stored)
        assert web(f"of_django.get_result({held!r}).status") == "READY"
        worker.terminate()
        assert worker.wait(SECONDS) == 0, log.read_text()
