"""Hints from other nodes: one read of the newest events."""

import pytest

from tasks_app.databases.transactions import database_now_us
from tasks_app.runtime.hints import Hint, HintKind, subscribe
from tasks_app.runtime.overload import Load
from tasks_app.states import TaskState
from tests.tasks_app import factories
from tests.tasks_app.factories import Tenant
from workers_app.event_tail import EventTail


@pytest.fixture
def tail(tenant: Tenant, monkeypatch: pytest.MonkeyPatch) -> EventTail:
    """A tail that has looked once."""
    monkeypatch.setattr("workers_app.event_tail.OWN_SECONDS", 3600)  # A stall must not make it forget its own commits.
    made = EventTail()
    assert made.read(database_now_us()) == []
    return made


def news(tail: EventTail) -> list[tuple[HintKind, str]]:
    events = tail.read(database_now_us())
    return [(hint.kind, hint.task_id) for hint in tail.to_hints(events)]


def test_acceptance_elsewhere_is_work(tail: EventTail, tenant: Tenant) -> None:
    task_id = factories.submit(tenant)
    assert news(tail) == [(HintKind.TASK_CHANGED, task_id), (HintKind.WORK_ADDED, task_id)]


def test_acceptance_that_is_not_due_is_no_work(tail: EventTail, tenant: Tenant) -> None:
    task_id = factories.submit(tenant, delay_ms=60_000)
    assert news(tail) == [(HintKind.TASK_CHANGED, task_id)]


@pytest.mark.smoke
@pytest.mark.parametrize("take", [factories.claim_one, factories.run_one])
def test_a_task_that_was_claimed_since_its_event_is_no_work(tail: EventTail, tenant: Tenant, take) -> None:
    factories.submit(tenant)
    take(tenant)
    assert {kind for kind, _ in news(tail)} == {HintKind.TASK_CHANGED}


@pytest.mark.parametrize("is_claimed", [False, True])
def test_a_retry_is_work_for_its_handler_until_it_is_claimed(tail: EventTail, tenant: Tenant, is_claimed) -> None:
    offer = factories.running(tenant, retry=factories.SAFE_AT_ONCE)
    news(tail)
    factories.lose(offer)
    if is_claimed:
        factories.claim_one(tenant)
    work = [hint for hint in tail.to_hints(tail.read(database_now_us())) if hint.kind is HintKind.WORK_ADDED]
    assert [hint.handler_ref for hint in work] == ([] if is_claimed else [offer.task.handler_ref])


@pytest.mark.parametrize("key", [{}, {"resource_key": "printer"}])
def test_an_end_frees_a_resource_key_only_if_the_task_has_one(tail: EventTail, tenant: Tenant, key) -> None:
    factories.finish(factories.running(tenant, **key))
    freed = [hint for hint in tail.to_hints(tail.read(database_now_us())) if hint.kind is HintKind.PERMIT_FREED]
    assert [hint.resource_key for hint in freed] == [bool(key)]


def test_each_event_is_reported_once_however_often_it_is_read(tail: EventTail, tenant: Tenant) -> None:
    factories.submit(tenant)
    assert news(tail)
    assert news(tail) == []


@pytest.mark.parametrize("is_overloaded", [False, True])
def test_an_overloaded_node_still_sees_an_event_that_was_committed_late(tenant: Tenant, monkeypatch, is_overloaded):
    factories.submit(tenant)
    (event,) = factories.rows_of("orbit_event")
    monkeypatch.setattr("tasks_app.databases.transactions.Tx.now_us", event.created_at + 500_000)
    tail = EventTail(Load(is_heavy=is_overloaded))
    tail.read(database_now_us())
    assert bool(news(tail)) is is_overloaded


def test_commits_of_this_process_are_left_out(tail: EventTail, tenant: Tenant) -> None:
    task_id = factories.submit(tenant)
    tail.record_local(Hint(HintKind.WORK_ADDED, task_id=task_id))
    assert news(tail) == []


def test_end_elsewhere_of_a_task_that_was_accepted_here_frees_permits(tail: EventTail, tenant: Tenant) -> None:
    """A worker here may wait for just that permit."""
    task_id = factories.submit(tenant)
    tail.record_local(Hint(HintKind.WORK_ADDED, task_id=task_id))
    offer = factories.run_one(tenant)
    factories.finish(offer)
    assert (HintKind.PERMIT_FREED, task_id) in news(tail)


def test_immediate_retry_elsewhere_frees_permits(tail: EventTail, tenant: Tenant) -> None:
    offer = factories.running(tenant, retry=factories.SAFE_AT_ONCE)
    news(tail)
    factories.lose(offer)
    assert factories.state(offer) is TaskState.READY
    assert (HintKind.PERMIT_FREED, offer.task.task_id) in news(tail)


def test_permit_that_was_freed_elsewhere_names_its_application(tail: EventTail, tenant: Tenant) -> None:
    factories.finish(factories.running(tenant))
    freed = [hint for hint in tail.to_hints(tail.read(database_now_us())) if hint.kind is HintKind.PERMIT_FREED]
    assert [hint.application_id for hint in freed] == [tenant.application_id]


def test_end_that_this_process_committed_is_left_out(tail: EventTail, tenant: Tenant) -> None:
    factories.submit(tenant)
    offer = factories.run_one(tenant)
    news(tail)
    stop = subscribe(tail.record_local)
    factories.finish(offer)
    stop()
    assert news(tail) == []


def test_cancel_is_announced_even_for_a_task_that_this_process_touched(tail: EventTail, tenant: Tenant) -> None:
    """A task started here a moment ago may be canceled on another node while a worker of ours holds it."""
    task_id = factories.submit(tenant)
    factories.run_one(tenant)
    tail.record_local(Hint(HintKind.WORK_ADDED, task_id=task_id))
    tail.record_local(Hint(HintKind.TASK_CHANGED, task_id=task_id, detail="RUNNING"))
    factories.cancel(tenant, task_id)
    assert news(tail) == [(HintKind.CANCEL_REQUESTED, task_id)]


def test_reservation_that_was_canceled_elsewhere_is_reported_with_its_reason(tail: EventTail, tenant: Tenant) -> None:
    task_id = factories.submit(tenant)
    factories.claim_one(tenant)
    tail.record_local(Hint(HintKind.WORK_ADDED, task_id=task_id))
    factories.cancel(tenant, task_id)
    events = tail.read(database_now_us())
    revoked = [hint.detail for hint in tail.to_hints(events) if hint.kind is HintKind.ATTEMPT_REVOKED]
    assert revoked == ["CANCELED"]


def test_a_node_keeps_nothing_of_the_tasks_that_it_touched_a_while_ago(monkeypatch: pytest.MonkeyPatch) -> None:
    tail, clock = EventTail(), [0.0]
    monkeypatch.setattr("workers_app.event_tail.time.monotonic", lambda: clock[0])
    for number in range(100):
        clock[0] += 1
        tail.record_local(Hint(HintKind.WORK_ADDED, task_id=str(number)))
    assert len(tail._own) <= 2
