"""The task list's tab of tasks that wait for a retry."""

import pytest

from tasks_app.admin.lists import paging, search
from tasks_app.contract.retries import RetryPolicy
from tasks_app.contract.rulings import Report
from tasks_app.instants import format_rfc3339
from tasks_app.rules.attempt_items import Wait
from tasks_app.states import RetryMode
from tests.support.admin.lists import found, ids_of, listed
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import TASKS, World, task

pytestmark = pytest.mark.each_engine

RETRYING = "?question=retrying"
HOUR_MS = 3_600_000


def retrying(world: World, mode: RetryMode = RetryMode.SAFE) -> str:
    offer = world.started(retry=RetryPolicy(mode, 3, HOUR_MS, HOUR_MS, 1))
    f.finish(offer, Report.FAILED, retry_after_ms=HOUR_MS, retry_requested=mode is RetryMode.ON_REQUEST)
    return f.id_of(offer)


def test_the_tab_has_every_kind_of_retry_and_no_other_wait(world: World, viewer):
    later = f.now() + HOUR_MS * 1000
    world.waiting(), world.failed(), world.ready(delay_ms=HOUR_MS), f.wait(world.started(), until=later)
    assert found(viewer, RETRYING) == []

    by_policy, requested, by_celery = retrying(world), retrying(world, RetryMode.ON_REQUEST), world.started()
    f.finish(by_celery, Report.WAITING, error_code="OSError", wait=Wait(later, (), False))
    retrying(World(f.make_tenant()))

    in_queue = f"{RETRYING}&queue__queue_id__exact={world.tenant.queue_id}"
    assert found(viewer, in_queue) == [f.id_of(by_celery), requested, by_policy]


def test_a_row_has_the_next_time_and_as_much_of_the_error_as_may_be_read(world: World, operator, viewer):
    due = format_rfc3339(task(retrying(world)).available_at)
    full, restricted = (client.get(TASKS + RETRYING).text for client in (operator, viewer))
    assert all(due in page and "BROKEN" in page for page in (full, restricted))
    for text in ("it broke", "Run all now", "run_now_selected"):
        assert text in full and text not in restricted


def test_newer_tasks_are_scanned_only_if_there_are_too_many_retries_to_sort(world: World, viewer, monkeypatch):
    monkeypatch.setattr(paging, "SCANNED_ROWS_MAX", 3)
    first, second = retrying(world), retrying(world)
    f.submit_many(world.tenant, 3, delay_ms=HOUR_MS)
    assert found(viewer, RETRYING) == [second, first]

    monkeypatch.setattr(search, "INLINE_MAX", 1)
    assert found(viewer, RETRYING) == [second, first]

    monkeypatch.setattr(search, "SPAN_ROWS_MAX", 1)
    page = listed(viewer, RETRYING)
    assert ids_of(page) == [] and found(viewer, page.continue_address) == [second, first]


def test_a_list_of_waiting_workflows_does_not_offer_to_run_them(world: World, operator):
    world.waiting()
    assert "Run all now" not in operator.get(TASKS).text
