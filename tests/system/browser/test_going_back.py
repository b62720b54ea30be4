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
