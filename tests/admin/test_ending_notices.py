"""The page of a parent that was canceled, or whose child failed."""

import pytest

from tasks_app.rules.endings import Report
from tests.admin.world import detail, send, task, text
from tests.tasks_app import factories as f
from tests.tasks_app.api.callers import Caller


@pytest.mark.parametrize("was_running", [False, True])
def test_a_canceled_parent_shows_the_reason_and_that_children_continue(world, viewer, was_running):
    parent = world.started()
    child = f.submit_child(world.tenant, parent)
    if not was_running:
        f.wait(parent, children=True)
    f.cancel(world.tenant, parent, reason="Wrong file")
    if was_running:
        f.finish(parent, Report.CANCELED)
    address = detail(task(f.id_of(parent)))

    page = text(viewer.get(address))

    assert "Reason for canceling: Wrong file" in page and "orbit-children-continue" in page
    f.cancel(world.tenant, child)
    assert "orbit-children-continue" not in text(viewer.get(address))


def test_a_failed_parent_and_its_failed_retry_lead_to_the_child_until_that_is_retried(world, operator):
    offer = world.started(retry=f.SAFE)
    child_id = f.submit_child(world.tenant, offer, retry=f.SAFE)
    f.finish(f.run_one(world.tenant), Report.FAILED, retryable=False)
    f.finish(offer, Report.FAILED, retryable=False)
    parent, child = task(f.id_of(offer)), task(child_id)
    link = f'orbit-button-main" href="{detail(child)}"'
    page = text(operator.get(detail(parent)))
    assert link in page and page.count("orbit-button-main") == 1

    Caller.of(world.tenant).post(f"/v1/tasks/{parent.pk}:replay", {}, key="again").expect(201)
    f.finish(again := f.run_one(world.tenant), Report.FAILED, retryable=False)
    address = detail(task(f.id_of(again)))
    assert link in text(operator.get(address))

    send(operator, "task.retry", child)
    assert operator.get(address).context["main_action"] == "retry"
