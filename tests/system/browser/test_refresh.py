"""Live pages refresh themselves, and say so when they cannot."""

import pytest
from django.contrib import admin
from django.contrib.auth.models import User
from django.urls import reverse

from tasks_app.models import Task
from tests.support.waiting import eventually
from tests.system.browser.conftest import overflow
from tests.system.browser.refreshing import assert_refreshes, hold_refreshes
from tests.tasks_app.admin.world import START, TASKS, World, address, detail, pages, url

pytestmark = pytest.mark.slow
BANNER = "[data-orbit-stale]"


def test_every_live_page_refreshes(world: World, log_in):
    """The lifecycle's pages and a bulk operation's page are refreshed in their own modules."""
    world.ready(resource_key="printer"), world.unknown(), world.plan(), world.webhook(), world.worker_session()
    world.fairness_key(), world.handler()
    models = [model for model in admin.site._registry if model._meta.app_label != "lifecycle_app"]
    lists = [reverse(f"admin:{model._meta.app_label}_{model._meta.model_name}_changelist") for model in models]
    objects = [detail(row) for one in pages() if one.model in models for row in one.model._default_manager.all()[:1]]
    page = log_in("admin", "about:blank")
    User.objects.filter(groups__name="admin").update(is_superuser=True)
    hold_refreshes(page)

    for place in (START, url("queue_backlog"), *lists, *objects):
        page.goto(place)
        assert_refreshes(page)

    assert page.faults == []


def test_a_list_gets_new_rows_and_pages_and_select_all_still_works(world: World, log_in, picture, monkeypatch):
    monkeypatch.setattr(admin.site.get_model_admin(Task), "list_per_page", 2)
    world.ready()
    page = log_in("operator", TASKS)

    world.ready(), world.ready()
    page.wait_for_selector("a[rel=next]", timeout=60_000)
    page.check(".action-toggle")

    assert page.locator(".action-select:checked").count() == 2
    assert page.inner_text(".action-counter") == "2 of 2 selected"
    picture(page, "refreshed-selection")


def test_cells_on_a_phone_have_labels_before_and_after_a_refresh(world: World, log_in, picture):
    world.ready(), world.failed()
    page = log_in("operator", "about:blank", width="phone")
    hold_refreshes(page)
    page.goto(TASKS)
    label = "getComputedStyle(document.querySelector('.field-priority'), '::before').content.toLowerCase()"
    assert page.evaluate(label) == '"priority"'

    assert_refreshes(page)

    assert page.evaluate(label) == '"priority"'
    picture(page, "list-phone")


def test_a_page_refreshes_after_an_action(world: World, log_in):
    page = log_in("operator", address("plan.pause", world.plan()))
    hold_refreshes(page)
    page.fill("textarea[name=reason]", "maintenance")
    with page.expect_navigation():
        page.click(".orbit-form button[type=submit]")

    assert_refreshes(page)

    assert page.is_visible(".orbit-notice-success")


def test_the_counts_and_buttons_of_the_task_list_follow_its_rows(world: World, log_in):
    page = log_in("operator", "about:blank")
    hold_refreshes(page)
    page.goto(f"{TASKS}?state__exact=READY")
    world.ready()

    page.evaluate("refresh()")

    assert page.inner_text(".orbit-tabs [aria-current]") == "Ready 1"
    assert page.get_by_role("link", name="Cancel all that match").count() == 1


def test_a_script_error_is_reported_and_is_not_called_an_outage(world: World, log_in, browser, picture):
    page = log_in("operator", "about:blank", width="phone", language="zh-hans")
    hold_refreshes(page)
    page.goto(TASKS)
    page.evaluate("() => { window.Actions = () => { throw new Error('broken theme') } }")
    world.ready()

    page.evaluate("refresh()")

    assert "脚本出错" in page.inner_text(BANNER)
    picture(page, "script-error-phone")
    expected = {"script error: broken theme", "unexpected banner: error"}
    eventually(lambda: page.title() and browser.faults == expected)  # Events arrive only during a call to the browser.
    page.close()
    browser.faults -= expected


def test_a_banner_names_the_failure_until_a_refresh_succeeds(world: World, log_in, browser):
    browser.allowed_banners |= {"unavailable", "denied"}
    browser.allowed_errors |= {"status of 503", "status of 403", "ERR_FAILED"}
    page = log_in("viewer", "about:blank")
    hold_refreshes(page)
    page.goto("/admin/")
    for answer, expected in (
        (lambda route: route.fulfill(status=503), "not responding"),
        (lambda route: route.fulfill(status=403), "lost access"),
        (lambda route: route.fulfill(body="Down for maintenance"), "not responding"),
        (lambda route: route.abort(), "not responding"),
    ):
        page.route("**/admin/", answer)
        page.evaluate("refresh().then(refresh)")
        assert expected in page.locator(BANNER).inner_text()

        page.unroute("**/admin/")
        page.evaluate("refresh()")
        assert page.locator(BANNER).count() == 0


def test_after_a_logout_the_banner_leads_to_the_login_page(world: World, log_in, browser, picture):
    browser.allowed_banners.add("redirected")
    page = log_in("viewer", "about:blank", width="phone", language="zh-hans")
    hold_refreshes(page)
    page.goto("/admin/#orbit-needs")
    page.context.clear_cookies()

    page.evaluate("refresh()")

    assert "重新登录" in page.inner_text(BANNER) and overflow(page) == 0
    picture(page, "stale-phone")
    page.click(f"{BANNER} a")
    page.wait_for_selector("input[name=password]")
