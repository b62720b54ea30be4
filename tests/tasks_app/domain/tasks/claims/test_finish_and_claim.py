"""Attempts that end and the next claim of their worker, in one transaction: the same as one after the other."""

from typing import Any

import pytest

from tasks_app.domain.tasks.attempts import attempts
from tasks_app.domain.tasks.claims import reservation
from tasks_app.domain.tasks.claims.claims import EmptyReason
from tasks_app.domain.tasks.claims.finish_and_claim import finish_and_claim
from tasks_app.rules.attempt_items import Answer
from tasks_app.rules.endings import Report
from tasks_app.states import TaskState
from tests.support.database_proxy import DatabaseProxy, Loss, When
from tests.support.domain.consistency import assert_sound
from tests.tasks_app import factories as f
from tests.tasks_app.factories import Tenant

pytestmark = pytest.mark.main_job


@pytest.mark.parametrize("resource_key", [None, "k"], ids=["plain", "one key"])
@pytest.mark.parametrize("settings", [{}, {"max_running": 1}], ids=["without a limit", "at the queue's limit"])
def test_the_next_task_takes_the_slot_the_place_and_the_permit_of_the_one_that_ended(
    tenant: Tenant, settings: Any, resource_key: str | None
):
    f.change_queue(tenant, **settings)
    task_ids = f.submit_many(tenant, 3, resource_key=resource_key)
    running = f.run_one(tenant)
    results, outcome = finish_and_claim([f.report_of(running)], f.order(tenant, limit=1))
    assert [result.answer for result in results] == [Answer.COMMITTED]
    assert outcome is not None and [offer.task.task_id for offer in outcome.offers] == [task_ids[1]]
    assert outcome.is_unlimited is (not settings and resource_key is None)
    assert [f.state(one) for one in task_ids] == [TaskState.SUCCEEDED, TaskState.RESERVED, TaskState.READY]
    assert_sound()


def test_an_empty_claim_reports_its_reason(tenant: Tenant):
    f.submit(tenant)
    results, outcome = finish_and_claim([f.report_of(f.run_one(tenant))], f.order(tenant))
    assert results[0].answer is Answer.COMMITTED
    assert outcome is not None and outcome.reason is EmptyReason.NO_WORK


def test_an_attempt_that_continues_keeps_its_slot(tenant: Tenant):
    """Its report is refused, and the worker still has it to run."""
    f.submit_many(tenant, 2)
    running = f.run_one(tenant)
    (result,), outcome = finish_and_claim([f.report_of(running, Report.CANCELED)], f.order(tenant, limit=1))
    assert (result.answer, f.state(running)) == (Answer.INVALID, TaskState.RUNNING)
    assert outcome is not None and (outcome.offers, outcome.may_have_more) == ((), True)


def test_what_cannot_be_claimed_does_not_hold_back_what_has_ended(tenant: Tenant, monkeypatch: pytest.MonkeyPatch):
    ended, waiting = f.submit(tenant), f.submit(tenant)
    running = f.run_one(tenant)

    def broken(*_: Any, **__: Any) -> None:
        raise ValueError("a row that nobody can read")

    monkeypatch.setattr(reservation, "_assign", broken)
    (result,), outcome = finish_and_claim([f.report_of(running)], f.order(tenant))
    assert (result.answer, outcome) == (Answer.COMMITTED, None)
    assert (f.state(ended), f.state(waiting)) == (TaskState.SUCCEEDED, TaskState.READY)


@pytest.mark.server_only("answers of COMMIT are lost between a client and a server")
@pytest.mark.parametrize("when", When)
@pytest.mark.parametrize("key", [None, "k"])
def test_a_lost_answer_leaves_neither_in_doubt(tenant: Tenant, proxy: DatabaseProxy, when: When, key: str | None):
    f.submit_many(tenant, 2, resource_key=key)
    running = f.run_one(tenant)
    proxy.lose(Loss(when, linger_seconds=0.2))
    (result,), outcome = finish_and_claim([f.report_of(running)], f.order(tenant))
    if result.answer is Answer.LOCKED:  # the server has not rolled back yet, so a node repeats the finish
        (result,) = attempts.finish([f.report_of(running)])
    assert result.state is TaskState.SUCCEEDED
    assert result.answer is (Answer.ALREADY if when is When.AFTER else Answer.COMMITTED)
    reserved = [row.attempt_id for row in f.rows_of("orbit_task", "state = 'RESERVED'")]
    assert outcome is not None and [offer.task.attempt_id for offer in outcome.offers] == reserved
    assert len(reserved) == (when is When.AFTER)
    assert_sound()
