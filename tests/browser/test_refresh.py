"""A live page says so when it cannot be refreshed."""

import pytest

from tests.admin.world import World
from tests.browser.conftest import overflow

pytestmark = pytest.mark.slow
BANNER = "[data-orbit-stale]"


def test_a_banner_names_the_failure_until_a_refresh_succeeds(world: World, log_in):
    page = log_in("viewer", "about:blank")
    page.add_init_script("window.setTimeout = () => 0")  # Only the test starts a refresh.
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


def test_after_a_logout_the_banner_leads_to_the_login_page(world: World, log_in, picture):
    page = log_in("viewer", "about:blank", width="phone", language="zh-hans")
    page.add_init_script("window.setTimeout = () => 0")
    page.goto("/admin/#orbit-needs")
    page.context.clear_cookies()

    page.evaluate("refresh()")

    assert "重新登录" in page.inner_text(BANNER) and overflow(page) == 0
    picture(page, "stale-phone")
    page.click(f"{BANNER} a")
    page.wait_for_selector("input[name=password]")
