"""`POST /v1/tasks:due`: what keeps a worker with `--burst` running."""

import pytest
from django.utils import timezone

from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.core.attempts import attempts
from tasks_app.domain.queries import due_work
from tasks_app.domain.workflows import waits
from tasks_app.domain.workflows.children import ParentWaker
from tasks_app.models import Handler, HandlerPause
from tasks_app.rules.attempt_items import Declaration, StartItem
from tests.support.domain.query_costs import BACKLOG, assert_not_more, work_of
from tests.tasks_app import factories as f

pytestmark = pytest.mark.each_engine


@pytest.fixture
def due(tenant, caller):
    handlers = [{"handler": "h", "handler_version": "1"}]
    request = {"worker_name": "worker", "queue_ids": [tenant.queue_id], "handlers": handlers}
    return lambda **changes: caller.post("/v1/tasks:due", request | changes).expect(200).data["due"]


def test_tasks_that_the_worker_cannot_start_do_not_count(tenant, due):
    f.lose(f.running(tenant, resource_key="held"))
    f.set_key(tenant, "paused", paused=True)
    f.submit(tenant, resource_key="held")
    f.submit(tenant, fairness_key="paused")
    f.submit(tenant, delay_ms=600_000)
    f.submit(tenant, handler="other")
    f.submit(tenant, handler_version="2")
    assert due() == "NOTHING"

    f.submit(tenant, resource_key="free")
    assert (due(), due(resource_keys=False)) == ("TASKS", "NOTHING")

    f.pause(tenant)
    assert due() == "NOTHING"


def test_another_workers_task_counts_only_when_its_lease_has_expired(tenant, due):
    offer = f.running(tenant)
    assert (due(), due(worker_name="other")) == ("TASKS", "NOTHING")

    f.expire_lease(offer)
    assert due(worker_name="other") == "MAINTENANCE"


def test_a_parent_counts_before_it_is_woken(tenant, due):
    parent = f.running(tenant, retry=f.SAFE)
    f.submit_child(tenant, parent)
    f.wait(parent, children=True)
    f.finish(f.run_one(tenant))
    assert due() == "MAINTENANCE"

    ParentWaker().step()
    assert due() == "TASKS"


def test_the_backlog_of_a_paused_handler_is_not_read(tenant, due):
    f.submit(tenant, delay_ms=600_000)
    paused = f.submit(tenant, handler="paused")
    HandlerPause.objects.create(
        namespace_id=tenant.namespace_id, handler="paused", reason="r", paused_at=timezone.now()
    )

    def ask():
        assert due(handlers=[{"handler": name, "handler_version": "1"} for name in ("h", "paused")]) == "NOTHING"

    alone = work_of(ask)
    f.backlog(paused, BACKLOG)
    assert_not_more(work_of(ask), alone)


@pytest.mark.parametrize("postponed", [True, False])
def test_only_a_postponed_task_keeps_its_age(tenant, postponed):
    offer = f.running(tenant)
    due_at = f.row(offer).available_at
    f.finish(offer, f.Report.WAITING, wait=f.Wait(f.now() + 3_600_000_000, (), False), postponed=postponed)

    f.come_due(offer)

    assert (f.row(offer).state, f.row(offer).available_at == due_at) == ("READY", postponed)


def test_a_wait_counts_only_if_the_task_has_not_asked_for_it(tenant, due):
    wait = f.Wait(database_now_us() + 3_600_000_000, (), False)
    f.finish(f.running(tenant), f.Report.WAITING, wait=wait)
    f.finish(f.running(tenant), f.Report.WAITING, wait=wait, error_code="OSError")
    assert due() == "NOTHING"

    f.finish(f.running(tenant), f.Report.WAITING, wait=wait, postponed=True)
    assert due() == "TASKS"

    f.pause(tenant)
    assert due() == "NOTHING"


@pytest.fixture
def clock_read_earlier(tenant, monkeypatch):
    """What the test does happens between the request's reading of the clock and its statement."""
    read_at = database_now_us() - f.SECOND
    monkeypatch.setattr(due_work, "database_now_us", lambda: read_at)


@pytest.mark.usefixtures("clock_read_earlier")
def test_a_restart_that_is_throttled_during_the_request_counts(tenant, due, monkeypatch):
    monkeypatch.setattr(waits, "_throttled_due_at", lambda tx, row, due_at: due_at + f.SECOND)
    offer = f.running(tenant)
    f.finish(offer, f.Report.WAITING, wait=f.Wait(f.now(), (), False), error_code="OSError")

    assert (f.row(offer).state, due()) == ("SCHEDULED", "TASKS")


@pytest.mark.usefixtures("clock_read_earlier")
def test_an_inquiry_that_is_opened_during_the_request_counts(tenant, due):
    offer = f.reserved(tenant)
    reconciles = {Handler.objects.get(handler="h").pk: Declaration(reconcile_after_ms=0)}
    attempts.move([StartItem(f.held(offer), f.starter(tenant, declarations=reconciles))])
    f.lose(offer)

    assert due() == "INQUIRIES"
