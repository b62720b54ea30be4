"""The task list in a browser: searching, filtering by payload, exporting, and long values."""

import csv
import json
from pathlib import Path
from typing import Any

import pytest

from tasks_app.admin.lists import paging, search
from tasks_app.contract.retries import RetryPolicy
from tasks_app.contract.rulings import Report
from tests.system.browser.conftest import clipped, overflow
from tests.tasks_app.admin.world import TASKS, World
from tests.tasks_app.factories import finish, submit

pytestmark = pytest.mark.database

ROWS = "#result_list tr.data-row"


def test_an_operator_finds_dead_letters_by_prefix_and_payload_and_exports_them(
    world: World, log_in, picture, monkeypatch
):
    monkeypatch.setattr(search, "INLINE_MAX", 2)
    monkeypatch.setattr(paging, "SCANNED_ROWS_MAX", 2)
    for number in range(4):
        world.failed(key=f"order-{number}", payload=f'{{"customer": "customer-{number % 2}"}}')
    for number in range(4, 8):
        submit(world.tenant, key=f"order-{number}")
    page = log_in("operator", TASKS + "?payload_text=customer-0")
    assert "There may be more matches" in page.inner_text(".orbit-list-notes")
    assert page.locator(ROWS).count() == 0
    page.click("a:text-is('Continue searching')")
    page.wait_for_selector(f"{ROWS}:has-text('order-2')")  # after an empty page, the search continues by itself

    page.goto(TASKS + "?q=order-")
    page.click(".orbit-tabs a:text-is('Dead letters')")
    page.wait_for_selector(".orbit-chips")
    page.wait_for_load_state()
    assert page.locator(ROWS).count() == 4
    assert page.inner_text(".orbit-search-modes [aria-current]") == "Everything"

    page.click("#changelist a:has-text('Filters')")
    page.get_by_label("Payload contains").fill("customer-1")
    picture(page, "task-list-filters")
    page.click("#filter-form button[type=submit]")
    page.wait_for_selector(".orbit-notice:has-text('last 24 hours')")
    page.wait_for_load_state()
    assert page.locator(ROWS).count() == 2
    picture(page, "task-list-payload")

    page.click("a:text-is('Export')")
    page.get_by_label("Include payloads").check()
    picture(page, "task-export")
    with page.expect_download() as started:
        page.click("button:text-is('Download')")
    rows = list(csv.DictReader(Path(started.value.path()).read_text("utf-8-sig").splitlines()))
    assert [(row["idempotency_key"], row["payload"]) for row in rows] == [
        (key, '{"customer": "customer-1"}') for key in ("order-1", "order-3")
    ]
    page.get_by_label("JSON Lines").check()
    with page.expect_download() as started:
        page.click("button:text-is('Download')")
    lines = Path(started.value.path()).read_text("utf-8-sig").splitlines()
    assert [json.loads(line)["payload"] for line in lines] == [{"customer": "customer-1"}] * 2

    page.goto(TASKS + "?q=order-&attention=DEAD")
    page.click("a:has-text('Replay all that match')")
    page.wait_for_selector("text=4 tasks are selected")
    assert page.faults == []


def right_edge(page: Any, selector: str) -> float:
    box = page.locator(selector).first.bounding_box()
    return float(box["x"] + box["width"])


def test_a_long_key_pushes_no_column_off_the_screen(world: World, log_in, picture):
    world.failed(key="k" * 128, payload=json.dumps({"args": ["w" * 99] * 9, "kwargs": {}}))
    page = log_in("operator", TASKS + "?attention=DEAD")
    for width in (1280, 390):
        page.set_viewport_size({"width": width, "height": 900})
        page.reload()
        picture(page, f"task-list-long-key-{width}")
        assert overflow(page) == 0
        for cell in (
            ".field-handler_and_key a",
            ".orbit-arguments",
            ".orbit-state",
            ".field-error_with_message",
            ".field-updated",
        ):
            assert right_edge(page, cell) <= width, cell
    assert page.get_attribute(".field-handler_and_key .orbit-line-more [title]", "title") == "k" * 128


def test_an_error_can_be_read_beside_the_tags(world: World, log_in, picture):
    offer = world.started(tags=("order:22",))
    finish(offer, Report.FAILED, error_code="CARD_DECLINED_BY_ISSUER", error_message="The card has insufficient funds")
    page = log_in("operator", TASKS)
    for address in (TASKS, TASKS + "?attention=DEAD"):
        page.goto(address)
        picture(page, "task-list-error")
        assert clipped(page, ":is(.field-details_with_message, .field-error_with_message) .orbit-clip") == []


def test_an_operator_follows_a_tag_and_runs_a_retry_from_its_row(world: World, log_in, picture):
    offer = world.started(retry=RetryPolicy.safe(), payload='{"order_id": 22}', tags=("order:22", "t" * 128))
    finish(offer, Report.FAILED, retry_after_ms=3_600_000)
    world.failed(payload='{"order_id": 122}'), world.ready(tags=("order:22",))
    page = log_in("operator", TASKS + "?q=22")
    for width in (390, 1280):
        page.set_viewport_size({"width": width, "height": 900})
        page.reload()
        picture(page, f"task-list-tags-{width}")
        assert overflow(page) == 0 and right_edge(page, ".field-row_action a") <= width

    page.click(".orbit-tag:text-is('order:22')")
    page.wait_for_url("**/?tag=*")
    assert page.locator(ROWS).count() == 2
    page.click(f"{ROWS} a:text-is('Run now')")
    page.get_by_label("Reason").fill("The mail server is back")
    page.click("button:text-is('Run now')")
    page.wait_for_selector("text=The task is due now.")
