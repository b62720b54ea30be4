"""Seeing a snooze and lifting its hold, in a real browser."""

import pytest

from tasks_app.contract.retries import RetryPolicy
from tasks_app.models import Task
from tasks_app.rules.attempt_items import Hold
from tests.support.domain.snoozes import snooze
from tests.system.browser.conftest import clipped, overflow
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import TASKS, World, detail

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


@pytest.mark.parametrize("tags", [(), ("mailing:7",)], ids=["untagged", "tagged"])
def test_a_row_shows_the_whole_time_of_a_wait(world: World, log_in, picture, tags):
    snoozed, retried = world.started(tags=tags), world.started(tags=tags, retry=RetryPolicy.safe())
    f.finish(retried, f.Report.FAILED, retry_after_ms=3_600_000)
    snooze(snoozed, Hold.QUEUE)
    world.ready(tags=tags)

    for width, language in (("desktop", "en"), ("phone", "zh-hans")):
        page = log_in("operator", TASKS, width=width, language=language)
        picture(page, f"hold-times-{width}-{len(tags)}")
        assert clipped(page, "[class*=field-details] .orbit-line-main .orbit-clip") == []
        assert overflow(page) == 0
