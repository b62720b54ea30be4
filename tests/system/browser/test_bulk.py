"""Bulk operations in a real browser."""

import pytest

from tasks_app.admin.task_actions import bulk_selection
from tasks_app.domain.operators import bulk
from tasks_app.models import Task
from tests.support.admin.bulk import run_operations
from tests.system.browser.conftest import overflow
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import TASKS, World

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


@pytest.mark.parametrize("language", ["en", "zh-hans"])
@pytest.mark.parametrize("width", ["desktop", "phone"])
def test_a_repeated_cancel_says_what_it_left_out(world: World, log_in, picture, width: str, language: str):
    for _ in range(2):
        f.cancel(world.tenant, canceled := f.submit(world.tenant, tags=("order",)))
        f.submit(world.tenant, key=f"failed:{canceled}", tags=("order",))
    left_out = "2 tasks were left out" if language == "en" else "有 2 个任务"

    page = log_in("operator", f"{TASKS}bulk/cancel/?tag=order", width=width, language=language)
    page.fill("textarea[name=reason]", "withdrawn")
    page.click("form:has(textarea[name=reason]) button[type=submit]")

    page.wait_for_selector(f"text={left_out}")
    picture(page, f"bulk-repeated-{width}-{language}")
    assert Task.objects.filter(state="READY").count() == 2 and overflow(page) == 0
