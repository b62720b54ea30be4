"""Finishes, releases, starts and a claim in one transaction: the same as one after the other."""

from typing import Any

import pytest

from tasks_app.contract.rulings import Report
from tasks_app.domain.core import dispatch
from tasks_app.domain.core.attempts import attempts
from tasks_app.domain.core.claims import reservation
from tasks_app.domain.core.claims.claims import EmptyReason
from tasks_app.domain.core.dispatch import run_cycle
from tasks_app.rules.attempt_items import Answer, ReleaseItem, StartItem
from tasks_app.states import TaskState
from tests.support.database_proxy import DatabaseProxy, Loss, When
from tests.support.domain.consistency import assert_sound
from tests.support.domain.query_costs import statements
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import holding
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
    results, outcome = run_cycle([f.report_of(running)], f.order(tenant, limit=1))
    assert [result.answer for result in results] == [Answer.COMMITTED]
    assert outcome is not None and [offer.task.task_id for offer in outcome.offers] == [task_ids[1]]
    assert outcome.is_unlimited is (not settings and resource_key is None)
    assert [f.state(one) for one in task_ids] == [TaskState.SUCCEEDED, TaskState.RESERVED, TaskState.READY]
    assert_sound()


def test_an_empty_claim_reports_its_reason(tenant: Tenant):
    f.submit(tenant)
    results, outcome = run_cycle([f.report_of(f.run_one(tenant))], f.order(tenant))
    assert results[0].answer is Answer.COMMITTED
    assert outcome is not None and outcome.reason is EmptyReason.NO_WORK


def test_an_attempt_that_continues_keeps_its_slot(tenant: Tenant):
    """Its report is refused, and the worker still has it to run."""
    f.submit_many(tenant, 2)
    running = f.run_one(tenant)
    (result,), outcome = run_cycle([f.report_of(running, Report.CANCELED)], f.order(tenant, limit=1))
    assert (result.answer, f.state(running)) == (Answer.INVALID, TaskState.RUNNING)
    assert outcome is not None and (outcome.offers, outcome.may_have_more) == ((), True)


def test_what_cannot_be_claimed_does_not_hold_back_what_has_ended(tenant: Tenant, monkeypatch: pytest.MonkeyPatch):
    ended, waiting = f.submit(tenant), f.submit(tenant)
    running = f.run_one(tenant)

    def broken(*_: Any, **__: Any) -> None:
        raise ValueError("a row that nobody can read")

    monkeypatch.setattr(reservation, "_assign", broken)
    (result,), outcome = run_cycle([f.report_of(running)], f.order(tenant))
    assert (result.answer, outcome) == (Answer.COMMITTED, None)
    assert (f.state(ended), f.state(waiting)) == (TaskState.SUCCEEDED, TaskState.READY)


@pytest.mark.server_only("answers of COMMIT are lost between a client and a server")
@pytest.mark.parametrize("when", When)
@pytest.mark.parametrize("key", [None, "k"])
def test_a_lost_answer_leaves_neither_in_doubt(tenant: Tenant, proxy: DatabaseProxy, when: When, key: str | None):
    f.submit_many(tenant, 2, resource_key=key)
    running = f.run_one(tenant)
    proxy.lose(Loss(when, linger_seconds=0.2))
    (result,), outcome = run_cycle([f.report_of(running)], f.order(tenant))
    if result.answer is Answer.LOCKED:  # the server has not rolled back yet, so a node repeats the finish
        (result,) = attempts.move([f.report_of(running)])
    assert result.state is TaskState.SUCCEEDED
    assert result.answer is (Answer.ALREADY if when is When.AFTER else Answer.COMMITTED)
    reserved = [row.attempt_id for row in f.rows_of("orbit_task", "state = 'RESERVED'")]
    assert outcome is not None and [offer.task.attempt_id for offer in outcome.offers] == reserved
    assert len(reserved) == (when is When.AFTER)
    assert_sound()


def start_of(tenant: Tenant, offer: Any) -> StartItem:
    return StartItem(f.held(offer), f.starter(tenant))


def answers(cycle: dispatch.Cycle) -> list[str]:
    return [result.answer.value for result in cycle.results]


@pytest.mark.parametrize("fields", [{}, {"fairness_key": "k"}], ids=["plain", "fairness key"])
def test_a_cycle_moves_every_kind_of_work_and_reads_limits_and_credentials_once(tenant: Tenant, fields):
    tasks = f.reserved(tenant, **fields), f.running(tenant, **fields), f.reserved(tenant, **fields)
    waiting = f.submit(tenant, retry=f.SAFE, **fields)
    items = [start_of(tenant, tasks[0]), f.report_of(tasks[1]), ReleaseItem(f.held(tasks[2]))]
    request = f.order(tenant, limit=2, starter=f.starter(tenant))
    with statements() as sent:
        cycle = run_cycle(items, request)
    assert answers(cycle) == ["STARTED", "COMMITTED", "RELEASED"]
    assert [f.state(task) for task in (*tasks, waiting)] == ["RUNNING", "SUCCEEDED", "RESERVED", "RUNNING"]
    text = " ".join(sql for sql, _ in sent)
    assert (text.count("FROM orbit_credential "), text.count("a.max_running")) == (1, 1)
    assert_sound()


def test_a_task_that_is_started_and_released_in_one_cycle_does_not_run(tenant: Tenant):
    task = f.reserved(tenant)
    assert answers(run_cycle([start_of(tenant, task), ReleaseItem(f.held(task))])) == ["LEASE_LOST", "RELEASED"]
    assert (f.state(task), f.attempts_of(task)) == ("READY", [])


@pytest.mark.parametrize(
    "limit",
    [f.change_queue, f.set_quotas, lambda tenant, **rate: f.set_key(tenant, "k", **rate)],
    ids=["queue", "application", "key"],
)
def test_a_start_beside_a_finish_spends_its_rate_limit(tenant: Tenant, limit):
    running = f.running(tenant, fairness_key="k")
    first, second = (f.reserved(tenant, fairness_key="k") for _ in range(2))
    limit(tenant, start_rate=(1, 86_400_000))
    assert answers(run_cycle([f.report_of(running), start_of(tenant, first)])) == ["COMMITTED", "STARTED"]
    assert f.start(tenant, second).answer is Answer.LIMITED
    assert_sound()


def test_a_released_task_keeps_its_place_in_the_claim_of_its_cycle(tenant: Tenant):
    running, released = f.running(tenant), f.reserved(tenant)
    later = f.submit(tenant)
    run_cycle([f.report_of(running), ReleaseItem(f.held(released))], f.order(tenant, limit=1))
    assert (f.state(released), f.state(later)) == ("RESERVED", "READY")


@pytest.mark.server_only("SQLite has no row locks")
def test_a_claim_that_waits_for_a_lock_does_not_hold_up_a_finish(tenant: Tenant, monkeypatch):
    running, other = f.running(tenant), tenant.queue()
    waiting = f.submit(tenant, queue_id=other)
    monkeypatch.setattr(dispatch, "SHARED_SECONDS_MAX", 0.5)
    with holding("orbit_queue", "queue_id = %s", [other]):
        cycle = run_cycle([f.report_of(running)], f.order(tenant, queue_ids=[other]))
    assert (answers(cycle), cycle.claimed, f.state(waiting)) == (["COMMITTED"], None, "READY")


@pytest.mark.server_only("answers of COMMIT are lost between a client and a server")
@pytest.mark.parametrize("when", When)
def test_a_start_whose_cycle_got_no_answer_takes_effect_once(tenant: Tenant, proxy: DatabaseProxy, when: When):
    running, reserved = f.running(tenant), f.reserved(tenant)
    items = [f.report_of(running), start_of(tenant, reserved)]
    proxy.lose(Loss(when, linger_seconds=0.2))
    results = run_cycle(items).results
    if any(result.answer is Answer.LOCKED for result in results):
        results = attempts.move(items)
    assert (results[0].state, results[1].answer, len(f.attempts_of(reserved))) == ("SUCCEEDED", Answer.STARTED, 1)
    assert_sound()
