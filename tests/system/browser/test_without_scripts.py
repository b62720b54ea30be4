"""The site under a content security policy that a project's middleware has replaced."""

import pytest

from orbit_project.operators_site.middleware import NONE, SELF, PageHeadersMiddleware
from tasks_app.models import Task
from tests.support.admin.bulk import run_operations
from tests.system.browser.conftest import overflow
from tests.system.browser.refreshing import hold_refreshes
from tests.tasks_app.admin.world import TASKS, World

pytestmark = pytest.mark.slow
NOTICE = "[data-orbit-missing]:visible"


@pytest.fixture(autouse=True)
def replaced_policy(monkeypatch, browser, scripts: str) -> None:
    browser.allowed_errors.add("Content Security Policy")
    policy = f"default-src 'self'; base-uri 'none'; style-src 'self' 'unsafe-inline'; script-src {scripts}"
    add_headers = PageHeadersMiddleware.__call__

    def replace_policy(middleware, request):
        response = add_headers(middleware, request)
        response["Content-Security-Policy"] = policy
        return response

    monkeypatch.setattr(PageHeadersMiddleware, "__call__", replace_policy)


@pytest.mark.parametrize(
    ("scripts", "width", "missing"),
    [(SELF, "desktop", "lacks 'unsafe-eval'"), (NONE, "phone", "JavaScript is disabled")],
    ids=["no-eval", "no-scripts"],
)
def test_an_operator_finds_and_cancels_a_task(world: World, log_in, picture, width, missing):
    chosen = world.ready(payload='{"customer": "ann"}')
    world.ready()
    page = log_in("operator", "about:blank", width=width)
    hold_refreshes(page)
    page.goto("/admin/")

    def follow(selector: str) -> None:
        with page.expect_navigation():
            page.click(selector)

    def follow_in_menu(selector: str) -> None:
        if width == "phone":
            page.click("summary:text-is('Menu')")
        follow(f"#nav-sidebar {selector}")

    assert missing in page.locator(NOTICE).inner_text()
    follow_in_menu(f"a[href='{TASKS}']")
    page.click("summary:text-is('Filters')")
    page.get_by_label("Payload contains").fill("ann")
    follow("#filter-form button[type=submit]")
    follow(".orbit-tabs a[href*=READY]")
    page.locator("input.action-select").check()
    page.select_option("select[name=action]", page.get_attribute("option[value*=cancel]", "value"))
    assert overflow(page) == 0
    picture(page, f"without-scripts-{width}")
    follow("#changelist-actions button[type=submit]")
    page.fill("textarea[name=reason]", "duplicate")
    follow("button:has-text('Cancel tasks')")
    run_operations()
    assert Task.objects.get(state="CANCELED").pk == chosen.task_id

    follow_in_menu("#logout-form button")
    page.goto("/admin/")
    page.click("input[name=username]")
    assert missing in page.locator(NOTICE).inner_text()
