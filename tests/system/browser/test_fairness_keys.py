"""Finding and pausing the fairness key that floods a queue, in a real browser."""

import pytest

from tasks_app.models import FairnessKey
from tests.system.browser.conftest import overflow
from tests.tasks_app.admin.world import World, detail

pytestmark = pytest.mark.slow

LONG_KEY = "<b>../客户  😀?".ljust(128, "w")


def test_a_key_is_opened_by_name_and_paused_on_a_phone(world: World, log_in, picture):
    world.fairness_key(LONG_KEY, weight=3)
    for name in (LONG_KEY, LONG_KEY, "customer:7"):
        world.ready(fairness_key=name)
    page = log_in("operator", detail(world.queue()), width="phone")
    assert page.locator("a.orbit-key").all_inner_texts() == [LONG_KEY, "customer:7"]
    assert overflow(page) == 0

    page.get_by_label("Exact fairness key").fill(LONG_KEY)
    page.get_by_role("button", name="Open key").click()
    page.get_by_role("link", name="Pause", exact=True).click()
    page.fill("textarea[name=reason]", "The import floods the queue")
    page.get_by_role("button", name="Pause").click()
    page.wait_for_selector("text=The key was paused")
    page.wait_for_load_state()
    picture(page, "fairness-key")

    assert list(FairnessKey.objects.values_list("fairness_key", "weight", "paused")) == [(LONG_KEY, 3, True)]
    assert overflow(page) == 0
    assert page.faults == []
