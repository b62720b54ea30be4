"""The page of a task in a real browser."""

import pytest

from tests.support.admin.accessibility import MENU, faults
from tests.system.browser.conftest import overflow
from tests.tasks_app.admin import workflows
from tests.tasks_app.admin.world import World, detail, task

pytestmark = pytest.mark.slow


def test_a_workflow_shows_its_state_and_next_action_first_and_then_one_timeline(world: World, log_in, picture):
    page = log_in("operator", detail(workflows.awaiting_approval(world)))
    picture(page, "workflow-desktop-en")
    assert "Waiting" in page.inner_text(".orbit-timeline-signal:has-text('approved')")
    assert "Completed" in page.inner_text(".orbit-timeline-step:has-text('charge the card')")
    assert "gather 1" not in page.inner_text("#content")
    assert faults(page, MENU) == []
    for width, height in ((1280, 720), (390, 844)):
        page.set_viewport_size({"width": width, "height": height})
        assert overflow(page) <= 0
        for first in (".orbit-title", ".orbit-task-header .orbit-state", "#orbit-why", "a[href$='/do/signal/']"):
            # One call, because the live page can replace the element between finding and measuring it.
            box = page.evaluate("first => document.querySelector(first).getBoundingClientRect().toJSON()", first)
            assert box["top"] < box["bottom"] <= height, first
    assert page.faults == []


def test_large_tasks_can_be_read_to_the_end(world: World, log_in):
    long = workflows.with_long_history(world, attempts=60, steps=210)
    parent, failed_id = workflows.with_300_children(world)
    page = log_in("operator", detail(parent))
    assert "300" in page.inner_text(".orbit-tabs a:has-text('Child tasks')")
    page.click("a:has-text('Show failed child tasks')")
    page.click(".orbit-task-children a")
    assert "it broke" in page.inner_text("#orbit-failure") and failed_id in page.url

    page.goto(detail(long))
    page.click("a:has-text('Last page')")
    page.wait_for_selector("text=251–270 of 270")
    page.wait_for_load_state()
    assert "part 210" in page.inner_text(".orbit-timeline")

    chain = workflows.add_children(long, 80, as_chain=True)
    page.goto(f"{detail(long)}?tab=children")
    page.click(".orbit-task-children .orbit-number a")
    page.wait_for_selector(f"a[href='{detail(task(chain[1]))}']")
    assert page.faults == []
