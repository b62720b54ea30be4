"""An operator corrects a wrong signal on the admin site, while a real node and worker run the task."""

import os
from typing import Any

import pytest
from django.test import Client

from orbit_sdk import Context, Fail, OrbitClient, RetryPolicy, SubmitTask, Worker
from tasks_app.models import Task
from tests.support.server import ServerProcess
from tests.support.waiting import eventually
from tests.tasks_app.admin.world import World, send, task

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def in_state(task_id: str | None, state: str) -> Task:
    eventually(Task.objects.filter(task_id=task_id, state=state, attempts__gt=0).exists)
    return task(task_id or "")


def test_the_charge_runs_once_however_often_the_signal_is_corrected(world: World, operator: Client):
    charges: list[int] = []

    def fulfil(ctx: Context, order: Any) -> Any:
        ctx.using(once=True).step("charge", charges.append, order["id"])
        approval = ctx.wait_for("approved", timeout=3600)
        approver = ctx.step("find approver", approval.get, "by")
        if approver is None:
            raise Fail("NO_APPROVER", "the approval names nobody")
        return {"order": order["id"], "approved_by": approver}

    def replayed(source: Task, name: str, state: str, **entered: str) -> Task:
        assert send(operator, name, source, **entered).status_code == 302
        return in_state(task(source.pk).replayed_as, state)

    with ServerProcess(os.environ["ORBIT_DATABASE_URL"]) as node, OrbitClient(node.url, world.tenant.token) as orbit:
        worker = Worker(node.url, world.tenant.token, queues=[world.tenant.queue_id])
        worker.handler("fulfil", steps=True)(fulfil)
        with worker:
            request = SubmitTask(world.tenant.queue_id, "fulfil", {"id": 4711}, retry=RetryPolicy.safe())
            first = in_state(orbit.submit_task("order-4711", request).task_id, "SCHEDULED")
            orbit.signal_task("wrong", first.pk, "approved", {"bye": "ann"})
            first = in_state(first.pk, "FAILED")

            unchanged = replayed(first, "task.replay", "FAILED")
            waiting = replayed(unchanged, "task.correct-signal", "SCHEDULED", correction="wait", steps="repeatable")
            send(operator, "task.signal", waiting, payload='{"buy": "ann"}')
            wrong_again = in_state(waiting.pk, "FAILED")
            done = replayed(
                wrong_again, "task.correct-signal", "SUCCEEDED", payload='{"by": "ann"}', steps="repeatable"
            )

            assert orbit.get_task(done.pk).result == {"order": 4711, "approved_by": "ann"}
    assert charges == [4711]
