"""The pages for stopped workflows and changed calls in a real browser."""

import pytest

from tasks_app.contract.rulings import Report
from tests.support.admin import bulk
from tests.system.browser.conftest import overflow
from tests.tasks_app import factories as f
from tests.tasks_app.admin.test_stopped_workflows import STOPPED, after_step, waiting
from tests.tasks_app.admin.world import TASKS, World, address, detail, task

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("width", "language"), [("desktop", "en"), ("phone", "zh-hans")])
def test_the_pages_fit(world: World, log_in, picture, width, language):
    changed = after_step(world)
    f.finish(changed, Report.FAILED, error_code="STEP_CHANGED", error_details='{"changed_call": "mail"}')
    workflow = task(waiting(world))
    page = log_in("operator", bulk.confirmation("cancel", ""), width=width, language=language)
    page.fill("textarea[name=reason]", "Wrong accounts")
    with page.expect_navigation():
        page.locator("form:has([name=drawn]) button[type=submit]").click()
    operation = page.url
    bulk.run_operations()

    for name, at, expected in [
        ("dashboard", "/admin/", "a[href$='attention=STOPPED']"),
        ("operation", operation, "#orbit-stopped"),
        ("list", TASKS + STOPPED, "a[href*='bulk/dismiss']"),
        ("task", detail(workflow), "#orbit-stopped"),
        ("replay", address("task.replay", task(f.id_of(changed))), "[name=skip_changed_calls]"),
    ]:
        page.goto(at)
        picture(page, f"stopped-{name}-{width}-{language}")
        assert (page.locator(expected).count() > 0, overflow(page)) == (True, 0), name
    assert page.faults == []
