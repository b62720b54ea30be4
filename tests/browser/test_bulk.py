"""Bulk operations in a real browser."""

import pytest

from tasks_app.admin.task_actions import bulk_selection
from tasks_app.domain.operators import bulk
from tasks_app.models import Task
from tests.admin.world import TASKS, World
from tests.support.admin.bulk import run_operations
from tests.tasks_app import factories as f

pytestmark = pytest.mark.slow


def test_all_matching_tasks_are_canceled_with_their_children(world: World, log_in, picture, monkeypatch):
    monkeypatch.setattr(bulk_selection, "FORM_TASKS_MAX", 2)
    monkeypatch.setattr(bulk, "PART_MAX", 2)
    parent = world.started()
    f.submit_child(world.tenant, parent)
    f.wait(parent, children=True)
    f.submit_many(world.tenant, 4, delay_ms=3_600_000)
    other = world.ready()

    page = log_in("operator", f"{TASKS}?state__exact=SCHEDULED")
    page.click("a:has-text('Cancel all that match')")
    page.wait_for_selector("text=5 tasks are selected")
    page.get_by_label("Also cancel their children").check()
    page.fill("textarea[name=reason]", "bad import")
    picture(page, "bulk-confirmation")
    page.click("button:has-text('Cancel tasks')")
    page.wait_for_selector("text=0 of 5 canceled")
    run_operations()
    page.wait_for_selector("text=5 of 5 canceled")
    picture(page, "bulk-operation")

    assert [task.task_id for task in Task.objects.exclude(state="CANCELED")] == [other.task_id]
