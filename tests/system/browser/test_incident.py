"""An operator handles the outage of a mail server, starting from the dashboard."""

import json
from typing import Any

import pytest

from tasks_app.contract.retries import RetryPolicy
from tasks_app.contract.rulings import Report
from tasks_app.domain.core.attempts import attempts
from tasks_app.models import Task
from tasks_app.states import RetryMode
from tests.support.admin.bulk import run_operations
from tests.system.browser.refreshing import hold_refreshes
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import World

pytestmark = pytest.mark.slow

HANDLER = "storefront.plugins.customer_email.tasks.send_fulfillment_confirmation_email_task"
CALL = json.dumps({"args": ["ann@example.com", {"order": 4711, "note": "x" * 99}], "kwargs": {"config": "y" * 99}})
HOUR_MS = 3_600_000
COUNT_CLICKS = "addEventListener('click', () => sessionStorage.clicks = Number(sessionStorage.clicks ?? 0) + 1, true)"
# The page's footer stays on the screen, and covers the rows behind it.
ROWS_IN_VIEW = """rows => rows.filter(row => {
  const box = row.getBoundingClientRect();
  return row.contains(document.elementFromPoint(box.left + box.width / 2, box.bottom - 2));
}).length"""


def claim_all(world: World) -> list[Any]:
    f.sweep()
    offers: list[Any] = []
    while claimed := f.claim(world.tenant, handlers=[HANDLER], limit=100).offers:
        offers += claimed
    return offers


def fail_to_send(world: World, count: int) -> list[str]:
    retry = RetryPolicy(RetryMode.SAFE, 5, HOUR_MS, HOUR_MS, 1)
    task_ids = f.submit_many(world.tenant, count, handler=HANDLER, payload=CALL, retry=retry)
    offers = claim_all(world)
    f.start_all(world.tenant, offers)
    error = {"error_code": "ConnectionRefusedError", "error_message": "The mail server is down"}
    attempts.move([f.report_of(offer, Report.FAILED, retry_after_ms=HOUR_MS, **error) for offer in offers])
    return task_ids


def test_200_retries_are_found_and_run_within_five_clicks(world: World, log_in, picture):
    mails = [task_id for _ in range(4) for task_id in fail_to_send(world, 50)]
    world.ready(handler=HANDLER, delay_ms=24 * HOUR_MS)  # This one must keep its time.
    assert claim_all(world) == []
    page = log_in("operator", "about:blank")
    page.set_viewport_size({"width": 1440, "height": 900})
    page.add_init_script(COUNT_CLICKS)
    hold_refreshes(page)

    page.goto("/admin/")
    picture(page, "incident-dashboard")
    page.click("#content a[href*='question=retrying']")
    page.wait_for_url("**/*question=retrying*")
    picture(page, "incident-retries")
    rows = page.locator("#result_list .data-row")
    for text in (world.queue().name, "ConnectionRefusedError", "The mail server is down"):
        assert text in rows.first.inner_text()
    assert rows.evaluate_all(ROWS_IN_VIEW) >= 12

    page.get_by_role("link", name="Run all now").click()
    page.wait_for_selector("text=200 tasks are selected")
    page.click("textarea[name=reason]")
    page.keyboard.type("It is back")
    picture(page, "incident-confirmation")
    page.get_by_role("button", name="Run tasks now").click()
    page.wait_for_selector("text=0 of 200")
    run_operations()

    assert int(page.evaluate("sessionStorage.clicks")) <= 5
    assert sorted(map(f.id_of, claim_all(world))) == sorted(mails)
    assert Task.objects.filter(attempts=1).count() == 200
    assert page.faults == []


def test_delayed_tasks_are_a_separate_choice(world: World, log_in, picture):
    fail_to_send(world, 9)
    for days in range(3, 8):
        f.submit_many(world.tenant, 5, handler=HANDLER, payload=CALL, delay_ms=days * 24 * HOUR_MS)
    for width, language in [("desktop", "en"), ("phone", "zh-hans")]:
        page = log_in("operator", "/admin/tasks_app/task/bulk/run-now/", width=width, language=language)
        assert "9" in page.inner_text("h2.orbit-heading >> nth=0")
        picture(page, f"run-now-retries-{width}")

        page.click("#delayed-tasks a")
        page.wait_for_selector("h2:has-text('34')")
        picture(page, f"run-now-delayed-{width}")
        assert page.faults == []
