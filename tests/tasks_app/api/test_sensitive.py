"""The `sensitive` member of a task over HTTP."""

import pytest

from tasks_app.states import Action
from tests.tasks_app import factories as f
from tests.tasks_app.api.callers import Caller


@pytest.mark.smoke
def test_only_an_explicit_request_returns_the_payload(caller: Caller, tenant):
    task = caller.submit(payload="s3cret", sensitive=True).expect(201).data["task"]
    assert (task["payload"], task["sensitive"], caller.task(task["task_id"])["payload"]) == (None, True, None)
    assert caller.get(f"/v1/tasks/{task['task_id']}?reveal=true").expect(200).data["task"]["payload"] == "s3cret"
    assert "sensitive" not in caller.submitted(sensitive=False)
    assert caller.submit(sensitive="yes").expect(400).error["details"][0]["field"] == "sensitive"


def test_a_reader_gets_neither_the_payload_nor_step_results(database):
    tenant = f.make_tenant(actions=[Action.TASKS_SUBMIT, Action.TASKS_READ])
    Caller(tenant.token, tenant).get(f"/v1/tasks/{f.submit(tenant, sensitive=True)}?reveal=true").expect(403)

    tenant = f.make_tenant()
    task = f.running(tenant, sensitive=True)
    f.step(task, "render", result='"s3cret"')
    (step,) = Caller(tenant.token, tenant).get(f"/v1/tasks/{f.id_of(task)}/steps").expect(200).data["items"]
    assert step["result"] is None
