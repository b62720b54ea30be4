"""The browser's Back button, in a real browser."""

import pytest

from tasks_app.models import Task
from tests.tasks_app.admin.world import url

pytestmark = pytest.mark.slow


def test_a_form_that_is_sent_again_creates_a_task_only_if_it_was_changed(world, log_in):
    page = log_in("admin", url("task_create", "submit") + f"?queue={world.tenant.queue_id}")

    for payload, message, tasks in [
        ("1", "was submitted", 1),
        ("1", "already submitted", 1),
        ("2", "was submitted", 2),
    ]:
        page.fill("input[name=handler]", "h")
        page.fill("textarea[name=payload]", payload)
        page.get_by_role("button", name="Submit task").click()
        page.wait_for_selector(f"text={message}")
        assert Task.objects.count() == tasks
        page.go_back()


def test_going_back_keeps_every_field_and_a_mistake_in_between_does_not_hide_a_repeat(world, log_in):
    page = log_in("admin", url("task_create", "submit") + f"?queue={world.tenant.queue_id}")

    def submit(handler: str, message: str) -> None:
        page.fill("input[name=handler]", handler)
        page.get_by_role("button", name="Submit task").click()
        page.wait_for_selector(f"text={message}")

    submit("first", "was submitted")
    page.go_back()
    submit("second", "was submitted")
    page.go_back()
    restored = page.input_value("input[name=handler]")
    submit("", "This field is required")
    submit("first", "already submitted")

    assert (restored, Task.objects.count()) == ("second", 2)


def test_going_back_keeps_the_schedule_of_a_plan(world, log_in):
    page = log_in("admin", url("plan_create", "add"))
    typed = {"handler": "h", "cron": "0 4 * * *", "timezone": "Asia/Tokyo"}
    for name, value in typed.items():
        page.fill(f"input[name={name}]", value)

    page.goto("/admin/")
    page.go_back()

    assert {name: page.input_value(f"input[name={name}]") for name in typed} == typed
