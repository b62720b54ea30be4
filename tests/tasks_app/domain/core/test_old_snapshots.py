"""While a snapshot is old, reads skip the tasks that have ended, and miss none of the others."""

from contextlib import nullcontext

import pytest
from django.db import connection, transaction

from orbit_project.serving import maintenance
from tasks_app import ids
from tasks_app.contract.bookmarks import Bookmarks
from tasks_app.databases import bookmarks as time_bookmarks
from tasks_app.databases.bookmarks import bookmarks
from tasks_app.domain.core.claims import index_bookmarks
from tasks_app.domain.core.claims.ready_queues import queues_with_work
from tasks_app.domain.queries import event_feed
from tasks_app.models import Event
from tasks_app.runtime import hints
from tasks_app.states import Policy
from tests.support import engine
from tests.support.databases import connect
from tests.tasks_app import factories as f

pytestmark = pytest.mark.postgresql_only("only PostgreSQL has bookmarks")
SECOND = 1_000_000
HANDLERS = ["h", "i", "j"]
INDEX_ENTRIES_READ = """
    SELECT sum(pg_stat_get_xact_tuples_returned(indexrelid)) FROM pg_index
    WHERE indrelid IN ('orbit_task'::regclass, 'orbit_event'::regclass)
"""


@pytest.fixture(autouse=True)
def snapshot(tenant):
    session = connect(engine.postgres_admin_url(connection.settings_dict["NAME"]))
    unsubscribe = hints.subscribe(index_bookmarks.note_hint)
    try:
        session.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
        session.execute("SELECT 1")
        for _ in range(100):
            f.execute("SELECT pg_current_xact_id()")
        for _ in range(3):
            bookmarks.check_snapshots()
        assert bookmarks.has_old_snapshot
        yield
    finally:
        session.close()
        unsubscribe()
        bookmarks.__init__(bookmarks._query)


def set_bookmarks(tenant):
    index_bookmarks.current()
    maintenance.idle_loops()
    event_feed.has_new_events(tenant.namespace_id, after=2**40)
    bookmarks.refresh()


def entries_read(action):
    """Dead index entries count too."""
    total = 0

    def so_far():
        cursor = connection.create_cursor()
        cursor.execute(INDEX_ENTRIES_READ)
        return cursor.fetchone()[0]

    def measure(execute, *arguments):
        nonlocal total
        with transaction.atomic() if connection.get_autocommit() else nullcontext():
            total -= so_far()
            execute(*arguments)
            total += so_far()

    with connection.execute_wrapper(measure):
        action()
    return total


def end_many_tasks(tenant):
    """Leaves 1,000 dead entries in the claim index and the feed's, and as many past and future deadlines."""
    task_id = f.submit(tenant)
    f.backlog(task_id, 1000)
    past = f.now() - 100 * SECOND
    for deadline_at in (past + 1, past + 9000 * SECOND):
        f.execute(
            "UPDATE orbit_task SET available_at = %s, deadline_at = %s WHERE task_id <> %s",
            [past, deadline_at, task_id],
        )
    f.execute("DELETE FROM orbit_task WHERE task_id <> %s", [task_id])
    f.execute("UPDATE orbit_queue SET unfinished = 1")
    f.execute("UPDATE orbit_application SET unfinished = 1")
    event = Event.objects.values().get()
    Event.objects.bulk_create(Event(**event | {"event_id": ids.new_id(past)}) for _ in range(1000))
    Event.objects.exclude(pk=event["event_id"]).delete()


def test_reads_do_not_step_over_ended_tasks(tenant):
    end_many_tasks(tenant)
    for handler in HANDLERS:
        f.submit(tenant, handler=handler)
    reads = {
        "claim": lambda: f.claim_one(tenant, handlers=HANDLERS),
        "speculative claim": lambda: f.claim_one(tenant, handlers=HANDLERS, is_speculative=True),
        "skipped queues": lambda: queues_with_work([tenant.queue_id]),
        "idle poll": maintenance.idle_loops,
        "sweep": f.sweep,
        "feed": lambda: event_feed.assign_positions(tenant.namespace_id),
    }
    before = {name: entries_read(read) for name, read in reads.items()}
    bookmarks.refresh()
    after = {name: entries_read(read) for name, read in reads.items()}
    assert max(after.values()) < 100 < min(before.values()), (before, after)


@pytest.mark.parametrize("policy", Policy)
def test_new_tasks_are_claimed_at_once_and_in_order(policy):
    tenant = f.make_tenant(policy=policy)
    old = [f.submit(tenant, handler=handler) for handler in "hi"]
    set_bookmarks(tenant)
    new, urgent = f.submit(tenant, handler="j"), f.submit(tenant, priority=3)
    assert [f.claim_one(tenant, handlers=HANDLERS).task.task_id for _ in range(4)] == [urgent, *old, new]


def test_a_released_task_keeps_its_place(tenant):
    first = f.reserved(tenant)
    second = f.submit(tenant)
    set_bookmarks(tenant)
    f.release(first)
    assert f.claim_ids(tenant, limit=2) == [first.task.task_id, second]


def test_a_resource_key_passes_to_its_next_task_at_once(tenant):
    first = f.running(tenant, resource_key="k")
    second = f.submit(tenant, resource_key="k")
    set_bookmarks(tenant)
    f.finish(first)
    assert f.claim_ids(tenant) == [second]


def test_the_next_scan_finds_and_announces_a_task_that_another_node_released(tenant, monkeypatch):
    offer = f.reserved(tenant)
    set_bookmarks(tenant)
    heard = []
    monkeypatch.setattr(index_bookmarks, "note_ready", lambda *task: None)
    f.release(offer)
    unsubscribe = hints.subscribe(heard.append)
    bookmarks.refresh()
    unsubscribe()
    assert heard == [hints.Hint(hints.HintKind.WORK_ADDED, queue_id=tenant.queue_id)]
    assert f.claim_ids(tenant, is_speculative=True) == [offer.task.task_id]


@pytest.mark.parametrize(("seconds_ago", "full_read_ratio"), [(10, 10**9), (3600, 0)])
def test_the_next_scan_finds_a_task_that_is_due_below_the_bookmark(tenant, monkeypatch, seconds_ago, full_read_ratio):
    monkeypatch.setattr(time_bookmarks, "FULL_READ_RATIO", full_read_ratio)
    task_id = f.submit(tenant, delay_ms=3_600_000)
    set_bookmarks(tenant)
    f.due(task_id, seconds_ago=seconds_ago)
    bookmarks.refresh()
    assert "sweep" not in maintenance.idle_loops()
    assert f.sweep() == 1


def test_late_events_reach_the_feed_in_the_order_of_their_task(tenant):
    set_bookmarks(tenant)
    started, waiting = f.running(tenant).task.task_id, f.submit(tenant)
    for task_id in (started, waiting):
        past = f.now() - 10 * SECOND
        sql = "UPDATE orbit_event SET event_id = %s, created_at = %s WHERE task_id = %s AND type = 'ACCEPTED'"
        f.execute(sql, [ids.new_id(past), past, task_id])
    event_feed.assign_positions(tenant.namespace_id)
    bookmarks.refresh()
    events = event_feed.read_feed(tenant.principal, after=0, limit=10).events
    assert [event.type for event in events if event.task_id == started] == ["ACCEPTED", "STARTED"]
    assert waiting in {event.task_id for event in events}


@pytest.mark.parametrize(
    ("horizons", "is_old"),
    [
        ([(1000, 0), (2000, 1000), (3000, 2000)], True),
        ([(1000, 500), (2000, 1500), (3000, 2500), (4000, 0)], False),  # It has ended.
        ([(1000, 900), (2000, 900), (3000, 900)], False),  # Short snapshots follow each other.
        ([(1000, 0), (1001, 1), (1002, 2)], False),  # Hardly anything was written.
    ],
)
def test_there_are_bookmarks_only_while_a_snapshot_is_old(horizons, is_old):
    answers = iter(horizons)
    own = Bookmarks(lambda sql: [next(answers, horizons[-1])])
    for _ in horizons:
        own.check_snapshots()
        own.place("range", lambda previous: 7)
        own.refresh()
    assert own.place("range", lambda previous: 7) == (7 if is_old else None)


def test_a_failed_refresh_hides_no_task(tenant):
    set_bookmarks(tenant)
    bookmarks.place("failing", lambda previous: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        bookmarks.refresh()
    task_id = f.submit(tenant)
    assert index_bookmarks.current() is None and f.claim_ids(tenant) == [task_id]
