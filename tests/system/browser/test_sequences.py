"""A halted sequence in a browser, from the dashboard to its tasks."""

from urllib.parse import urljoin

import pytest

from tests.system.browser.conftest import clipped, overflow
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import TASKS, World, detail, task

pytestmark = pytest.mark.database


@pytest.mark.parametrize(("width", "language"), [("desktop", "en"), ("phone", "zh-hans")])
def test_an_operator_follows_a_halt_to_its_tasks(world: World, log_in, picture, width: str, language: str):
    for key in ("customer:42", "k" * 128):
        world.failed(sequence_key=key, payload='{"event": "created"}')
        world.ready(sequence_key=key, payload='{"event": "paid"}')
    page = log_in("operator", width=width, language=language)
    for name, link in (
        ("dashboard", ".orbit-tile[href$='halted-sequences/']"),
        ("halts", "td a:text-is('customer:42')"),
        ("head", "#orbit-history td a:has-text('paid')"),
        ("waiting", "#orbit-why a"),
    ):
        page.wait_for_selector(link)
        page.wait_for_load_state()
        picture(page, f"sequence-{name}-{width}")
        assert overflow(page) == 0
        page.click(link)
    page.wait_for_selector("#orbit-halt")


@pytest.mark.parametrize("language", ["en", "zh-hans"])
@pytest.mark.parametrize("width", ["desktop", "phone"])
def test_an_overdue_head_is_shown_as_still_running(world: World, log_in, picture, width: str, language: str):
    head = f.running(world.tenant, sequence_key="customer:42", attempt_timeout_ms=1000)
    f.set_columns(head, started_at=f.now() - 60 * f.SECOND)
    f.renew(head)
    page = log_in("operator", width=width, language=language)
    page.goto(urljoin(page.url, f"{TASKS}{f.id_of(head)}/change/"))
    page.wait_for_selector("#orbit-still-running")
    picture(page, f"sequence-overdue-{width}-{language}")
    assert overflow(page) == 0


@pytest.mark.parametrize("tab", ["sequence", "children", "events"])
def test_a_tab_fits_a_phone_in_a_time_zone_with_a_long_name(world: World, log_in, picture, settings, tab: str):
    settings.TIME_ZONE = "America/Argentina/Buenos_Aires"
    call = {"handler": "shop.webhooks.tasks.deliver_subscription_event", "payload": '{"event": "%s"}' % ("e" * 60)}
    head = world.started(sequence_key="customer:42")
    f.submit_child(world.tenant, head, **call)
    world.ready(sequence_key="customer:42", **call)

    page = log_in("operator", f"{detail(task(f.id_of(head)))}?tab={tab}", width="phone")

    picture(page, f"{tab}-tab-phone")
    assert clipped(page, "#orbit-history") == []
