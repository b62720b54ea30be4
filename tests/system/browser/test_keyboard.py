"""The main jobs of an operator, with the keyboard alone."""

from typing import Any

import pytest

from tasks_app.models import BulkOperation, Task
from tests.support.admin.accessibility import faults
from tests.tasks_app.admin.world import START, TASKS, World, detail, task

pytestmark = pytest.mark.slow
PRESSES_MAX = 150


def tab_to(page: Any, target: Any) -> None:
    element = target.first.element_handle()
    for _ in range(PRESSES_MAX):
        if element.evaluate("element => element === document.activeElement"):
            return
        page.keyboard.press("Tab")
    pytest.fail(f"the Tab key does not reach {target}")


def follow(page: Any, role: str, name: str) -> None:
    tab_to(page, page.get_by_role(role, name=name))
    with page.expect_event("load"):
        page.keyboard.press("Enter")


def confirm(page: Any, button: str) -> None:
    tab_to(page, page.get_by_label("Reason"))
    page.keyboard.type("By keyboard")
    follow(page, "button", button)


def test_tasks_are_filtered_selected_and_canceled(world: World, log_in, picture):
    world.ready(payload='"bob"'), world.failed(payload='"ann"'), world.ready(payload='"ann"')
    page = log_in("operator", TASKS)

    tab_to(page, page.get_by_role("button", name="Filters", exact=True))
    page.keyboard.press("Space")
    page.wait_for_selector("#changelist-filter :focus")
    assert faults(page) == []
    page.keyboard.press("Escape")
    page.wait_for_selector(".filter-open-button:focus")
    page.keyboard.press("Enter")
    page.wait_for_selector("#changelist-filter :focus")
    tab_to(page, page.locator("select[name=state__exact] + .select2 [role=combobox]"))
    page.keyboard.press("Enter")
    page.keyboard.type("Ready")
    picture(page, "keyboard-filters")
    page.keyboard.press("Enter")
    tab_to(page, page.get_by_label("Payload contains"))
    page.keyboard.type("ann")
    follow(page, "button", "Apply Filters")
    assert "state__exact=READY" in page.url

    tab_to(page, page.locator("input.action-select"))
    page.keyboard.press("Space")
    tab_to(page, page.locator("select[name=action]"))
    page.keyboard.type("Cancel")
    follow(page, "button", "Run")
    confirm(page, "Cancel tasks")
    assert BulkOperation.objects.get().reason == "By keyboard"


def test_an_unknown_outcome_is_found_and_resolved(world: World, log_in):
    unknown = world.unknown()
    page = log_in("operator", START)

    tab_to(page, page.get_by_role("searchbox", name="Search tasks"))
    page.keyboard.type(unknown.pk)
    follow(page, "button", "Search")
    tab_to(page, page.locator(".field-handler_and_key a"))
    with page.expect_event("load"):
        page.keyboard.press("Enter")
    follow(page, "link", "Resolve")
    tab_to(page, page.get_by_role("radio"))
    page.keyboard.press("Space")
    confirm(page, "Resolve")

    assert task(unknown.pk).state != "UNKNOWN"


def test_a_task_is_submitted_and_its_queue_is_paused(world: World, log_in):
    page = log_in("operator", f"{TASKS}do/submit/?queue={world.tenant.queue_id}")
    tab_to(page, page.locator("input[name=handler]"))
    page.keyboard.type("mail.send")
    follow(page, "button", "Submit task")
    assert Task.objects.count() == 1

    page.goto(detail(world.queue()))
    follow(page, "link", "Pause")
    confirm(page, "Pause")
    assert world.queue().paused


def test_the_menus_open_in_a_narrow_window(world: World, log_in, picture):
    page = log_in("viewer", TASKS, width="phone")

    tab_to(page, page.get_by_role("button", name="Menu"))
    page.keyboard.press("Enter")
    page.wait_for_selector("#nav-sidebar :focus")
    tab_to(page, page.get_by_role("button", name="viewer-0"))
    page.keyboard.press("Enter")
    tab_to(page, page.get_by_role("button", name="Dark"))
    page.keyboard.press("Enter")
    page.wait_for_selector("html.dark")
    picture(page, "keyboard-menus")
    follow(page, "button", "Log out")
