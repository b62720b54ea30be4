"""A finish starts the reservation that takes over its slot, in the same transaction."""

from collections.abc import Callable
from typing import Any

import pytest
from django.conf import settings

from tasks_app.contract.retries import RetryPolicy
from tasks_app.contract.rulings import Report
from tasks_app.databases import crash_points
from tasks_app.domain.core.attempts import attempts
from tasks_app.domain.core.claims.claims import Offer
from tasks_app.domain.core.dispatch import run_cycle
from tasks_app.rules.attempt_items import Answer, FinishItem, Result, StepEvent
from tasks_app.states import TaskState
from tests.support.database_proxy import DatabaseProxy, Loss, When
from tests.support.domain.consistency import assert_sound
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import holding
from tests.tasks_app.factories import Tenant

pytestmark = pytest.mark.main_job

Finish = Callable[[Tenant, FinishItem], Result]


@pytest.fixture(params=["alone", "with a claim"])
def finish(request: pytest.FixtureRequest) -> Finish:
    if request.param == "alone":
        return lambda tenant, item: attempts.move([item], wait=False)[0]
    return lambda tenant, item: run_cycle([item], f.order(tenant))[0][0]


def handing_over(tenant: Tenant, ended: Offer, following: Offer, report: Report = Report.SUCCEEDED) -> FinishItem:
    return f.report_of(ended, report, next=f.held(following), starter=f.starter(tenant))


def answers(result: Result) -> tuple[Answer, Answer | None]:
    return result.answer, result.next and result.next.answer


def test_the_next_task_starts_once_however_often_the_finish_is_sent(tenant: Tenant, finish: Finish):
    ended, following = f.running(tenant), f.reserved(tenant)
    item = handing_over(tenant, ended, following)
    assert answers(finish(tenant, item)) == (Answer.COMMITTED, Answer.STARTED)
    with f.nothing_changes():
        assert answers(finish(tenant, item)) == (Answer.ALREADY, Answer.STARTED)
    assert (f.state(ended), f.state(following)) == (TaskState.SUCCEEDED, TaskState.RUNNING)
    assert f.events_of(following) == ["ACCEPTED", "STARTED"]
    assert_sound()


def test_nothing_starts_while_the_attempt_keeps_its_slot(tenant: Tenant, finish: Finish):
    ended, following = f.running(tenant), f.reserved(tenant)
    with f.nothing_changes():
        result = finish(tenant, handing_over(tenant, ended, following, Report.CANCELED))
    assert answers(result) == (Answer.INVALID, None)


def test_an_attempt_that_lost_its_lease_frees_its_slot(tenant: Tenant, finish: Finish):
    ended, following = f.running(tenant), f.reserved(tenant)
    f.lose(ended)
    assert answers(finish(tenant, handing_over(tenant, ended, following))) == (Answer.LOST, Answer.STARTED)


@pytest.mark.parametrize(
    ("change", "refusal"),
    [
        (f.cancel, Answer.CANCELED),
        (lambda tenant, task: f.pass_deadline(task), Answer.EXPIRED),
        (lambda tenant, task: f.pause(tenant), Answer.QUEUE_PAUSED),
        (lambda tenant, task: f.expire_lease(task), Answer.LEASE_LOST),
        (lambda tenant, task: f.revoke(tenant), Answer.LEASE_LOST),
    ],
    ids=["canceled", "past its deadline", "paused", "reservation expired", "credential revoked"],
)
def test_a_refused_start_leaves_the_finish_committed(
    tenant: Tenant, finish: Finish, change: Callable[[Tenant, Offer], object], refusal: Answer
):
    ended, following = f.running(tenant), f.reserved(tenant)
    change(tenant, following)
    assert answers(finish(tenant, handing_over(tenant, ended, following))) == (Answer.COMMITTED, refusal)
    assert (f.state(ended), f.attempts_of(following)) == (TaskState.SUCCEEDED, [])
    assert_sound()


def test_another_tenants_reservation_does_not_start(tenant: Tenant):
    ended, foreign = f.running(tenant), f.reserved(f.make_tenant())
    named = f.held(foreign, namespace_id=tenant.namespace_id)
    (result,) = attempts.move([f.report_of(ended, next=named, starter=f.starter(tenant))])
    assert (answers(result), f.state(foreign)) == ((Answer.COMMITTED, Answer.LEASE_LOST), TaskState.RESERVED)


@pytest.mark.parametrize(("others", "expected"), [(0, Answer.STARTED), (1, Answer.LIMITED)])
def test_a_lowered_limit_counts_the_permit_that_the_finish_frees(tenant: Tenant, others: int, expected: Answer):
    ended, *_ = [f.running(tenant) for _ in range(1 + others)]
    following = f.reserved(tenant)
    f.change_queue(tenant, max_running=1)
    (result,) = attempts.move([handing_over(tenant, ended, following)])
    assert answers(result) == (Answer.COMMITTED, expected)
    assert_sound()


@pytest.mark.parametrize("reason", ["queue rate", "application rate", "steps"])
def test_a_start_that_needs_more_work_is_left_to_a_separate_transaction(tenant: Tenant, reason: str):
    ended, following = f.running(tenant), f.reserved(tenant)
    if reason == "queue rate":
        f.change_queue(tenant, start_rate=(5, 60_000))
    elif reason == "application rate":
        f.set_quotas(tenant, start_rate=(5, 60_000))
    else:
        f.signal(tenant, following, "approved")
    (result,) = attempts.move([handing_over(tenant, ended, following)])
    assert (answers(result), f.state(following)) == ((Answer.COMMITTED, None), TaskState.RESERVED)


@pytest.mark.server_only("SQLite has no row locks")
@pytest.mark.parametrize(("locked", "expected"), [(0, Answer.LOCKED), (1, Answer.COMMITTED)], ids=["ended", "next"])
def test_nothing_starts_while_either_task_is_locked(tenant: Tenant, finish: Finish, locked: int, expected: Answer):
    tasks = f.running(tenant), f.reserved(tenant)
    with holding("orbit_task", "task_id = %s", [f.id_of(tasks[locked])]):
        result = finish(tenant, handing_over(tenant, *tasks))
    assert (answers(result), f.state(tasks[1])) == ((expected, None), TaskState.RESERVED)


def test_a_failure_before_the_commit_leaves_neither_change(tenant: Tenant, monkeypatch: pytest.MonkeyPatch):
    item = handing_over(tenant, f.running(tenant), f.reserved(tenant))

    def crash(name: str) -> None:
        raise crash_points.FaultInjected(name)

    monkeypatch.setattr(crash_points, "point", crash)
    with f.refused(crash_points.FaultInjected, "finish.before_commit"):
        attempts.move([item])


@pytest.mark.server_only("replies to COMMIT are lost between a client and a server")
@pytest.mark.parametrize("when", When)
def test_a_lost_reply_to_commit_starts_the_next_task_once(
    tenant: Tenant, proxy: DatabaseProxy, finish: Finish, when: When
):
    ended, following = f.running(tenant), f.reserved(tenant)
    item = handing_over(tenant, ended, following)
    proxy.lose(Loss(when, linger_seconds=0.2))
    result = finish(tenant, item)
    if result.answer is Answer.LOCKED:  # the server has not rolled back yet, so a node repeats the finish
        (result,) = attempts.move([item])
    assert answers(result) == (Answer.ALREADY if when is When.AFTER else Answer.COMMITTED, Answer.STARTED)
    assert len(f.attempts_of(following)) == 1
    assert_sound()


# -- Starting ahead of a free slot


@pytest.mark.parametrize(
    ("fields", "columns", "expected"),
    [
        ({}, {}, TaskState.RUNNING),
        ({"retry": RetryPolicy.safe(max_attempts=1)}, {}, TaskState.RESERVED),
        ({"attempt_timeout_ms": 60_000}, {}, TaskState.RESERVED),
        ({}, {"deadline_at": 2**52}, TaskState.RESERVED),
        ({"resource_key": "k"}, {}, TaskState.RESERVED),
    ],
    ids=["harmless", "last attempt", "attempt timeout", "deadline", "resource key"],
)
def test_a_task_starts_ahead_of_its_slot_only_if_waiting_cannot_harm_it(
    tenant: Tenant, fields: dict[str, Any], columns: dict[str, Any], expected: TaskState
):
    task_id = f.submit(tenant, **{"retry": f.SAFE, **fields})
    if columns:
        f.set_columns(task_id, **columns)
    assert f.claim_one(tenant, starter=f.starter(tenant), starts_ahead=True).task.state is expected


def test_a_task_that_would_fail_with_one_more_lost_worker_does_not_start_ahead(tenant: Tenant):
    f.submit(tenant, retry=f.SAFE_AT_ONCE)
    for _ in range(settings.ORBIT.max_losses - 1):
        f.lose(f.run_one(tenant))
    assert f.claim_one(tenant, starter=f.starter(tenant), starts_ahead=True).task.state is TaskState.RESERVED


@pytest.mark.parametrize("is_safe", [False, True], ids=["not safe to repeat", "with an open step"])
def test_work_that_must_not_run_twice_cannot_be_released_as_unstarted(tenant: Tenant, is_safe: bool):
    running = f.running(tenant, retry=f.SAFE) if is_safe else f.running(tenant)
    if is_safe:
        f.step(running, "charge", StepEvent.BEGUN)
    with f.nothing_changes():
        assert f.release(running, unsent=True)[0].answer is Answer.LOST
