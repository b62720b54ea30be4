"""An operator adds and edits a plan with its live preview, and finds workers by handler and version."""

import json

import pytest

from tasks_app.domain.plans import plans
from tasks_app.models import Plan
from tests.system.browser.conftest import clipped, overflow
from tests.tasks_app.admin.world import World, detail
from tests.tasks_app.factories import now


def test_a_plan_is_added_and_edited_with_a_preview(world: World, log_in, picture):
    page = log_in("admin", "/admin/tasks_app/plan/")
    page.get_by_role("link", name="Add plan").click()
    page.wait_for_selector("#id_cron")
    page.wait_for_load_state()
    preview = page.locator("[data-orbit-preview]")
    page.fill("#id_name", "nightly-report")
    page.fill("#id_handler", "reports.build")
    page.fill("#id_cron", "0 3 * *")
    preview.get_by_text("Enter five fields").wait_for()
    page.fill("#id_cron", "0 3 * * *")
    page.fill("#id_timezone", "Asia/Shanghai")
    preview.get_by_text("At 03:00, every day (Asia/Shanghai)").wait_for()
    assert preview.locator("tbody tr").count() == 5
    assert not page.locator("#id_interval_ms").is_visible()
    picture(page, "plan-add")
    page.get_by_role("button", name="Add plan").click()

    page.get_by_role("link", name="Edit plan").click()
    page.wait_for_selector("#id_cron")
    page.wait_for_load_state()
    page.get_by_label("Fixed interval").check()
    page.fill("#id_interval_ms", "15m")
    preview.get_by_text("Every 15 minutes").wait_for()
    page.set_viewport_size({"width": 390, "height": 844})
    assert overflow(page) <= 0
    page.get_by_role("button", name="Save").click()

    page.get_by_text("Version 2 is active").wait_for()
    assert plans.active_definition(Plan.objects.get()).interval_ms == 900_000
    assert page.faults == []


def test_workers_are_found_by_handler_and_version(world: World, log_in, picture):
    for name, release, handler in (
        ("web-1", "2.3", "mail.send"),
        ("web-2", "2.4", "mail.send"),
        ("w" * 128, "2.4", "x"),
    ):
        handlers = json.dumps([[handler, "v1"], ["shop.reports.tasks.build_monthly_report", "v1"]])
        world.worker_session(worker_name=name, sdk=f"orbit-sdk/1.0.0 python app/{release}", handlers=handlers)
    page = log_in("viewer", "/admin/workers_app/workersession/")
    last_column = page.locator("#result_list thead th").last.bounding_box()
    assert last_column["x"] + last_column["width"] <= 1280
    picture(page, "workers")

    page.locator("a", has_text="Filters").first.click()
    page.fill("input[name=handler_name]", "mail.send")
    page.select_option("select[name=app_version]", label="2.4 (2 connected)", force=True)
    with page.expect_navigation():
        page.get_by_role("button", name="Apply Filters").click()

    assert page.locator("#result_list tbody .field-name").all_inner_texts() == ["web-2"]
    assert page.faults == []


def test_workers_whose_names_differ_at_the_end_can_be_told_apart(world: World, log_in, picture):
    for pid in (41871, 41872):
        world.worker_session(worker_name=f"shop-worker-7d9f8b6c5d-x2kqp.eu-central-1.internal:{pid}")
    page = log_in("viewer", "about:blank")
    for width in (1280, 1281, 390):
        page.set_viewport_size({"width": width, "height": 900})
        page.goto("/admin/workers_app/workersession/")
        picture(page, f"workers-names-{width}")
        assert clipped(page, "#result_list .field-name span") == [] and overflow(page) <= 0


@pytest.mark.parametrize("width", ["desktop", "phone"])
@pytest.mark.parametrize(("language", "words"), [("en", "sent an invalid message"), ("zh-hans", "无效的消息")])
def test_a_workers_page_says_why_it_was_disconnected(world: World, log_in, picture, width, language, words):
    reason = f"items[0].{'x' * 64}: is not a known field"
    session = world.worker_session(closed_at=now(), close_code=4400, close_reason=reason)
    page = log_in("viewer", detail(session), width=width, language=language)
    picture(page, f"worker-closed-{width}-{language}")
    notice = page.locator(".orbit-notice-warning").inner_text()
    assert words in notice and f"4400 {reason}" in notice
    assert overflow(page) <= 0
