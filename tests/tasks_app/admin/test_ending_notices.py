"""The page of a parent that was canceled, or whose child failed, and of a task that Orbit itself ended."""

import pytest

from tasks_app.admin.tasks.task_summary import OWN_ERRORS
from tasks_app.contract.rulings import Report
from tasks_app.domain.core.attempts import finishing
from tasks_app.domain.recovery import recovery
from tasks_app.states import TaskState
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import TASKS, detail, send, task, text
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


def test_an_expired_task_shows_its_deadline(world, viewer):
    expired = task(f.in_state(world.tenant, TaskState.EXPIRED))
    assert f"Deadline (UTC)</dt><dd>{expired.deadline_at:%Y-%m-%d %H:%M:%S}" in text(viewer.get(detail(expired)))


def test_orbits_own_errors_are_shown_and_found_in_the_users_language(world, client_of):
    lost, chinese = world.half_done(), client_of("operator", language="zh-hans")
    page = text(chinese.get(TASKS, {"q": "步骤已开始"}))
    assert lost.pk in page and "步骤已开始，但结果未知" in page
    assert set(finishing._ERROR_MESSAGES.values()) <= set(OWN_ERRORS)


def test_a_restore_is_not_blamed_on_the_worker(world, operator, monkeypatch):
    monkeypatch.setattr(recovery, "CHECK_SECONDS", 0)
    running = world.started()
    recovery.recover([])
    page = text(operator.get(detail(task(f.id_of(running)))))
    assert "restored from a backup" in page and "reported an outcome" not in page
