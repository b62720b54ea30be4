"""The feed of a namespace: at least once, in one order, and never past an event that commits late."""

from typing import Any

import pytest
from django.db import connection
from hypothesis import given
from hypothesis import strategies as st

from tasks_app import ids
from tasks_app.databases.columns import EVENT_COLUMNS
from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.domain.queries import event_feed
from tasks_app.domain.queries.event_feed import (
    _Unnumbered,
    assign_positions,
    has_new_events,
    in_order,
    last_position,
    read_feed,
)
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.models import Event
from tests.support.domain.query_costs import plan_of, statements
from tests.support.domain.table_statistics import misleading_statistics  # noqa: F401
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import Actor, beside, together
from tests.tasks_app.factories import Tenant, finish, make_credential, make_tenant, now, run_one, submit


def read_all(principal: Principal, *, after: int = 0, limit: int = 50) -> tuple[list[Event], int]:
    """Every page until an empty one."""
    seen: list[Event] = []
    while True:
        page = read_feed(principal, after=after, limit=limit)
        if not page.events:
            return seen, page.next_position
        seen += page.events
        after = page.next_position


def insert_events(tx: Tx, tenant: Tenant, number: int, *, queue_id: str | None = None, at: int | None = None):
    """Events of tasks that nobody keeps any more; quick to make."""
    at, queue_id = at or tx.now_us, queue_id or tenant.queue_id
    made = [ids.new_id(at) for _ in range(number)]
    rows = [(one, tenant.namespace_id, one, queue_id, "PROGRESS", 1, "RUNNING", at, None) for one in made]
    tx.insert("orbit_event", EVENT_COLUMNS, rows)
    return made


def write_events(tenant: Tenant, number: int, **more: Any) -> list[str]:
    return run_transaction(lambda tx: insert_events(tx, tenant, number, **more))


def test_reads_every_event_once_oldest_first(tenant: Tenant) -> None:
    first = submit(tenant)
    second = submit(tenant)
    finish(run_one(tenant))

    events, _ = read_all(tenant.principal)

    assert [(event.task_id, event.type, event.revision) for event in events] == [
        (first, "ACCEPTED", 1),
        (second, "ACCEPTED", 1),
        (first, "STARTED", 2),
        (first, "SUCCEEDED", 3),
    ]
    assert [event.position for event in events] == [1, 2, 3, 4]


def test_pages_join_without_gap_or_repeat(tenant: Tenant) -> None:
    made = write_events(tenant, 23)
    for limit in (1, 7, 23, 200):
        events, end = read_all(tenant.principal, limit=limit)
        assert [event.event_id for event in events] == made
        assert end == 23


def test_end_of_the_feed_is_where_to_continue(tenant: Tenant) -> None:
    empty = read_feed(tenant.principal, after=0, limit=10)
    assert (list(empty.events), empty.next_position) == ([], 0)
    write_events(tenant, 3)
    _, end = read_all(tenant.principal)
    again = read_feed(tenant.principal, after=end, limit=10)
    assert (list(again.events), again.next_position) == ([], 3)
    (late,) = write_events(tenant, 1, at=now() - 1_000_000)  # older than what was read, like one that commits late
    (event,) = read_feed(tenant.principal, after=end, limit=10).events
    assert event.event_id == late


@pytest.mark.server_only("SQLite admits one writer: nothing can commit while another transaction is open")
def test_a_reader_does_not_pass_over_an_event_whose_transaction_commits_late(tenant: Tenant) -> None:
    """A inserts and stays open; B commits a later event; a reader reads; A commits; the reader reads on."""

    def write_a(tx: Tx) -> tuple[str, int]:
        (a,), (b,) = insert_events(tx, tenant, 1), beside(lambda: write_events(tenant, 1)).result()
        events, end = beside(lambda: read_all(tenant.principal)).result()
        assert [event.event_id for event in events] == [b]
        assert a < b, "A is older, which is what a naive cursor stumbles over"
        return a, end

    a, end = run_transaction(write_a)
    assert [event.event_id for event in read_all(tenant.principal, after=end)[0]] == [a]


def test_readers_at_once_agree_on_one_order(tenant: Tenant, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_feed, "NUMBERING_BATCH", 20)
    made = write_events(tenant, 60)

    def read() -> list[str]:
        return [event.event_id for event in read_all(tenant.principal, limit=7)[0]]

    def write() -> list[str]:
        return [event_id for _ in range(10) for event_id in write_events(tenant, 3)]

    written, *answers = together([write, *[read] * 4])
    whole = [event.event_id for event in read_all(tenant.principal)[0]]
    assert sorted(whole) == sorted([*made, *written]) and len(set(whole)) == 90
    for answer in answers:
        assert answer == whole[: len(answer)]


def test_events_of_a_task_follow_its_revisions_whatever_the_clocks_said(tenant: Tenant) -> None:
    """The unit of the later change read the clock first and then waited for the earlier one's lock."""
    task_id = submit(tenant)
    other = submit(tenant)
    finish(run_one(tenant))
    f.execute("UPDATE orbit_event SET created_at = 6000 - 1000 * revision WHERE task_id = %s", [task_id])
    events, _ = read_all(tenant.principal)
    assert [event.revision for event in events if event.task_id == task_id] == [1, 2, 3]
    assert events[-1].task_id == other, "places stay where time put them"


def test_the_end_of_a_batch_does_not_tear_a_task_apart(tenant: Tenant, monkeypatch: pytest.MonkeyPatch) -> None:
    """The event of revision 2 got a smaller id than that of revision 1 (another node); the batch ends between them."""
    first, second = ids.new_id(now()), ids.new_id(now())
    for event_id, revision, at in ((first, 2, 1), (second, 1, 2)):
        row = (event_id, tenant.namespace_id, "1" * 32, tenant.queue_id, "PROGRESS", revision, "RUNNING", at, None)
        run_transaction(lambda tx, row=row: tx.insert("orbit_event", EVENT_COLUMNS, [row]))
    monkeypatch.setattr(event_feed, "NUMBERING_BATCH", 1)
    events, _ = read_all(tenant.principal)
    assert [event.revision for event in events] == [1, 2]


@given(st.lists(st.tuples(st.integers(0, 5), st.integers(0, 4), st.integers(1, 6)), max_size=30))
def test_order_is_by_time_and_within_a_task_by_revision(raw: list[tuple[int, int, int]]) -> None:
    events = [_Unnumbered(at, f"{number:032x}", str(task), revision) for number, (at, task, revision) in enumerate(raw)]
    placed = in_order(reversed(events))
    assert sorted(placed, key=repr) == sorted(events, key=repr)
    assert placed == in_order(events), "the order does not depend on how they came"
    for task in {event.task_id for event in events}:
        revisions = [event.revision for event in placed if event.task_id == task]
        assert revisions == sorted(revisions)
    places = [event.task_id for event in sorted(events, key=lambda one: (one.created_at, one.event_id))]
    assert [event.task_id for event in placed] == places


def test_a_confined_credential_sees_its_queues_and_its_cursor_passes_the_others(tenant: Tenant) -> None:
    other = tenant.queue()
    confined = make_credential(tenant, queue_ids=[other])
    mine = submit(tenant)
    theirs = submit(tenant, queue_id=other)
    submit(tenant)

    page = read_feed(confined, after=0, limit=10)

    assert [event.task_id for event in page.events] == [theirs]
    assert page.next_position == 3, "the events of the other queue are behind the cursor too"
    assert mine in [event.task_id for event in read_all(tenant.principal)[0]]


def test_many_events_of_other_queues_do_not_look_like_the_end(tenant: Tenant, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_feed, "NUMBERING_BATCH", 10)
    other = tenant.queue()
    confined = make_credential(tenant, queue_ids=[other])
    write_events(tenant, 95)
    (wanted,) = write_events(tenant, 1, queue_id=other)
    (event,) = read_feed(confined, after=0, limit=10).events
    assert event.event_id == wanted


def test_namespaces_have_feeds_of_their_own(tenant: Tenant) -> None:
    other = make_tenant()
    mine, theirs = submit(tenant), submit(other)
    assert [(event.task_id, event.position) for event in read_all(tenant.principal)[0]] == [(mine, 1)]
    assert [(event.task_id, event.position) for event in read_all(other.principal)[0]] == [(theirs, 1)]


def test_a_reader_that_is_behind_gives_no_positions(tenant: Tenant) -> None:
    write_events(tenant, 5)
    read_all(tenant.principal)
    write_events(tenant, 5)
    read_feed(tenant.principal, after=0, limit=5)
    assert last_position(tenant.namespace_id) == 5


def test_has_news_until_everything_was_read(tenant: Tenant) -> None:
    assert not has_new_events(tenant.namespace_id, after=0)
    write_events(tenant, 2)
    assert has_new_events(tenant.namespace_id, after=0)
    _, end = read_all(tenant.principal)
    assert not has_new_events(tenant.namespace_id, after=end)
    assert has_new_events(tenant.namespace_id, after=end - 1)
    write_events(tenant, 1)
    assert has_new_events(tenant.namespace_id, after=end)


def test_deleted_events_leave_gaps_that_nobody_minds(tenant: Tenant) -> None:
    made = write_events(tenant, 4)
    read_all(tenant.principal)
    f.execute("DELETE FROM orbit_event WHERE event_id = %s", [made[1]])
    (late,) = write_events(tenant, 1)
    events, _ = read_all(tenant.principal, limit=1)
    assert [event.event_id for event in events] == [made[0], made[2], made[3], late]


def test_two_givers_of_positions_take_turns(tenant: Tenant, points: Any) -> None:
    """The second starts while the first is about to commit: it must not see the same events as free."""
    write_events(tenant, 5)
    second: list[Actor] = []

    points.once(
        "event_feed.before_commit", lambda: second.append(beside(lambda: assign_positions(tenant.namespace_id)))
    )
    assert assign_positions(tenant.namespace_id) == 5
    assert second[0].result() == 0
    events, _ = read_all(tenant.principal)
    assert [event.position for event in events] == [1, 2, 3, 4, 5]


@pytest.mark.usefixtures("misleading_statistics")
def test_looking_for_events_without_a_position_sorts_nothing(tenant: Tenant) -> None:
    """With a million kept events a sort of the backlog for every batch would make reading it quadratic."""
    write_events(tenant, 200)
    read_all(tenant.principal)
    write_events(tenant, 200)
    with statements() as seen:
        run_transaction(lambda tx: event_feed._unnumbered(tx, tenant.namespace_id, 50))
    plans = [" ".join(plan_of(sql, params)) for sql, params in seen if "orbit_event" in sql]
    seek = {
        "mysql": ("event_position_unique", "const,const"),
        "postgresql": ("event_unsequenced",),
        "sqlite": ("namespace_id=? AND position=?",),
    }[connection.vendor]
    assert all(part in plans[0] for part in seek)
    assert not any("sort" in plan.lower() or "TEMP B-TREE" in plan for plan in plans)


def test_revisions_stay_in_order_if_the_earlier_event_is_stored_last(tenant: Tenant, monkeypatch) -> None:
    """PostgreSQL moves an updated row, and puts new rows where deleted ones were."""
    monkeypatch.setattr(event_feed, "NUMBERING_BATCH", 1)
    finish(f.running(tenant))
    first = Event.objects.filter(pk=Event.objects.earliest("revision").pk)
    first.update(position=1)
    first.update(position=None)

    events, _ = read_all(tenant.principal)

    assert [event.revision for event in events] == sorted(Event.objects.values_list("revision", flat=True))


@pytest.mark.postgresql_only("the other engines obey an index hint")
def test_the_oldest_event_is_sequenced_first_even_if_the_planner_scans_the_table(tenant: Tenant) -> None:
    write_events(tenant, 1)
    oldest = write_events(tenant, 1, at=now() - 60_000_000)

    def first_by_scan(tx: Tx) -> list[str]:
        tx.execute("SET LOCAL enable_indexscan = off")
        tx.execute("SET LOCAL enable_seqscan = on")
        return event_feed._unnumbered_ids(tx, tenant.namespace_id, 1)

    assert run_transaction(first_by_scan) == oldest


def test_events_that_are_pruned_while_they_are_being_numbered_are_skipped(tenant: Tenant, monkeypatch):
    run_transaction(lambda tx: insert_events(tx, tenant, 2))
    unnumbered_ids = event_feed._unnumbered_ids

    def list_then_prune(*arguments):
        found = unnumbered_ids(*arguments)
        Event.objects.filter(pk__in=found).delete()
        return found

    monkeypatch.setattr(event_feed, "_unnumbered_ids", list_then_prune)

    assert read_all(tenant.principal)[0] == []
