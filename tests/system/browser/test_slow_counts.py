"""The pages of a long queue and of its keys load their counts separately."""

import pytest

from tasks_app.domain.reports import statistics
from tests.tasks_app.admin.world import World, detail

COUNTS = "[data-orbit-counts]"


@pytest.fixture(autouse=True)
def long_queue(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(statistics, "LONG_QUEUE", 0)
    monkeypatch.setattr(statistics, "CACHE_FACTOR", 0)
    world.ready(fairness_key="customer:1")


def test_counts_are_loaded_and_follow_the_queue(world: World, log_in, picture):
    page = log_in("viewer", detail(world.queue()))
    page.wait_for_selector(f"{COUNTS} >> text=customer:1")

    world.ready(fairness_key="customer:2")
    page.evaluate("refresh()")

    assert "customer:2" in page.inner_text(COUNTS)
    picture(page, "queue-counts")
    page.click("text=customer:2")
    page.wait_for_selector(f"{COUNTS} .orbit-stat")
    assert page.faults == []


def test_a_failed_count_says_so_and_links_to_the_counts(world: World, log_in, browser, picture):
    browser.allowed_errors.add("status of 503")
    page = log_in("viewer", detail(world.queue()))
    page.wait_for_selector(f"{COUNTS} >> text=customer:1")
    page.route("**/busiest/**", lambda route: route.fulfill(status=503))

    page.reload()

    page.wait_for_selector("text=The counts could not be loaded.")
    picture(page, "queue-counts-failed")
    page.unroute("**/busiest/**")
    page.click("text=Show counts")
    page.wait_for_url("**/busiest/**")
    assert "customer:1" in page.inner_text(COUNTS)
    picture(page, "queue-counts-page")
