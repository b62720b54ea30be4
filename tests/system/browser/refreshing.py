"""Runs the refresh that a live page has scheduled, without waiting for its timer."""

from typing import Any

_HOLD = """{
  const schedule = window.setTimeout;
  window.heldRefreshes = [];
  window.setTimeout = (run, ...rest) => (run === window.refresh ? heldRefreshes.push(run) : schedule(run, ...rest));
}"""
_LIVE_PARTS = "#nav-sidebar-apps, #changelist-form, [data-orbit-live]"


def hold_refreshes(page: Any) -> None:
    """From the next navigation on, only the test starts a refresh."""
    page.add_init_script(_HOLD)


def assert_refreshes(page: Any) -> None:
    """Checks that the page schedules a refresh, which replaces outdated content and schedules the next one."""
    page.wait_for_function("heldRefreshes.length === 1")
    page.locator(_LIVE_PARTS).evaluate_all("parts => parts.forEach(part => part.append('Outdated content'))")
    assert page.content().count("Outdated content") >= 2, page.url

    page.evaluate("heldRefreshes.pop()()")

    assert page.locator("[data-orbit-stale]").all_inner_texts() == [], page.url
    assert page.content().count("Outdated content") == 0, page.url
    assert page.evaluate("heldRefreshes.length") == 1, page.url
