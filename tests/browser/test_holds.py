"""Seeing a snooze and lifting its hold, in a real browser."""

import pytest

from tasks_app.models import Task
from tests.admin.world import TASKS, World, detail
from tests.browser.conftest import overflow

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("width", "language", "snoozed", "held", "lift"),
    [
        ("desktop", "en", "Snoozed until", "holds the", "Lift hold"),
        ("phone", "zh-hans", "推迟至", "暂缓至", "解除暂缓"),
    ],
)
def test_a_hold_is_shown_and_lifted(world: World, log_in, picture, width, language, snoozed, held, lift):
    key, queue = world.held_key(), world.held_queue()
    page = log_in("operator", TASKS, width=width, language=language)
    for name, address, words in [
        ("list", TASKS, snoozed),
        ("task", detail(Task.objects.earliest("pk")), snoozed),
        ("key", detail(key), held),
        ("queue", detail(queue), held),
    ]:
        page.goto(address)
        picture(page, f"hold-{name}-{width}")
        assert words in page.inner_text("body") and overflow(page) == 0

    page.get_by_role("link", name=lift).click()
    page.get_by_role("button", name=lift).click()
    page.wait_for_url(f"**{detail(queue)}")

    assert world.queue().held_until is None
