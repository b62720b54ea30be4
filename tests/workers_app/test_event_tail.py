"""Hints from other nodes: one read of the newest events."""

import pytest
from django.db import connection

from tasks_app.databases.transactions import database_now_us, reading
from tasks_app.models import Event
from tasks_app.runtime.hints import Hint, HintKind, subscribe
from tasks_app.runtime.overload import Load
from tasks_app.states import TaskState
from tests.support.domain.query_costs import assert_not_more, statements, work_of
from tests.support.domain.table_statistics import analyze_tables, misleading_statistics  # noqa: F401
from tests.tasks_app import factories
from tests.tasks_app.factories import Tenant
from workers_app.event_tail import BUSY_EVENTS, ROWS_MAX, EventTail, Interest, read_matching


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


@pytest.mark.parametrize("is_busy", [False, True])
def test_an_end_in_a_sequence_wakes_the_workers_of_other_queues(tail: EventTail, tenant: Tenant, is_busy) -> None:
    head = factories.running(tenant, sequence_key="k")
    factories.submit(tenant, sequence_key="k", queue_id=tenant.queue())
    factories.finish(head)
    events = tail.read(database_now_us(), Interest(waiting_namespaces=[tenant.namespace_id]) if is_busy else None)
    assert [hint.resource_key for hint in tail.to_hints(events) if hint.kind is HintKind.PERMIT_FREED] == [True]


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


def matching(interest: Interest) -> list[tuple[str, str]]:
    with reading() as tx:
        return [(event.task_id, event.state) for event in read_matching(tx, "0" * 32, interest).events]


@pytest.mark.each_engine
def test_each_interest_selects_only_its_own_events(tenant: Tenant) -> None:
    ended, keyed = factories.running(tenant), factories.running(tenant, resource_key="printer")
    factories.finish(ended)
    factories.finish(keyed)
    running, stopping = (factories.id_of(factories.running(tenant)) for _ in range(2))
    expired = factories.id_of(factories.reserved(tenant))
    factories.cancel(tenant, stopping)
    factories.expire(expired)
    ready = factories.submit(tenant)
    own_events = len(factories.rows_of("orbit_event"))
    other = factories.make_tenant()
    factories.finish(factories.running(other, resource_key="printer"))
    factories.submit(other)
    ends = [(ended.task.task_id, "SUCCEEDED"), (keyed.task.task_id, "SUCCEEDED"), (expired, "EXPIRED")]

    assert matching(Interest()) == []
    assert matching(Interest(owned_tasks=[running, stopping, expired])) == [(stopping, "RUNNING"), (expired, "EXPIRED")]
    assert matching(Interest(polled_tasks=[running])) == [(running, "READY"), (running, "RUNNING")]
    assert len(matching(Interest(polled_namespaces=[tenant.namespace_id]))) == own_events
    assert matching(Interest(waiting_queues=[tenant.queue_id])) == [(ready, "READY")]
    assert matching(Interest(waiting_namespaces=[tenant.namespace_id])) == [ends[1]]
    assert matching(Interest(limited_queues=[tenant.queue_id])) == ends
    assert matching(Interest(limited_applications=[tenant.application_id])) == ends


@pytest.mark.each_engine
def test_a_held_task_that_is_canceled_frees_the_permit_that_the_node_waits_for(tail: EventTail, tenant: Tenant) -> None:
    held = factories.id_of(factories.reserved(tenant, resource_key="printer"))
    factories.cancel(tenant, held)
    interest = Interest(owned_tasks=[held], limited_applications=[tenant.application_id])
    hints = tail.to_hints(tail.read(database_now_us(), interest))
    freed = [(hint.application_id, hint.resource_key) for hint in hints if hint.kind is HintKind.PERMIT_FREED]
    assert freed == [(tenant.application_id, True)]


@pytest.mark.each_engine
@pytest.mark.usefixtures("misleading_statistics")
@pytest.mark.parametrize("analyzed", [False, True])
def test_a_full_node_pays_for_neither_the_events_of_others_nor_its_own_old_ones(tenant: Tenant, analyzed: bool) -> None:
    held = factories.id_of(factories.running(tenant))
    if analyzed and connection.vendor != "sqlite":
        analyze_tables()
    factories.submit_many(tenant, 200)
    old_events = list(Event.objects.order_by("pk"))
    after = old_events[-1].pk
    factories.cancel(tenant, held)

    def read() -> None:
        with reading() as tx:
            (event,) = read_matching(tx, after, Interest(owned_tasks=[held, *"abcdefghi"])).events
        assert event.type == "CANCEL_REQUESTED"

    factories.submit_many(tenant, BUSY_EVENTS)
    alone = work_of(read)
    factories.submit_many(tenant, ROWS_MAX)
    Event.objects.filter(pk__lte=after).update(task_id=held)
    loaded = work_of(read)
    Event.objects.bulk_update(old_events, ["task_id"])
    assert_not_more(loaded, alone)


@pytest.mark.each_engine
def test_a_node_with_free_slots_receives_no_row_for_tasks_that_others_run(tail: EventTail, tenant: Tenant) -> None:
    factories.submit_many(tenant, BUSY_EVENTS)
    for offer in factories.run_all(tenant, BUSY_EVENTS):
        factories.finish(offer)
    interest = Interest(["a"], ["b"], waiting_queues=[tenant.queue_id], waiting_namespaces=[tenant.namespace_id])
    now_us = database_now_us()
    with statements() as sent:
        assert tail.read(now_us, interest) == []
    assert (len(sent), tail.is_busy) == (1, True)

    tail.read(now_us + 2_000_000, interest)
    assert not tail.is_busy
