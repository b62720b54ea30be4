"""Reading the first few matches in the order of IDs costs little, even if all matches are at the other end.

A planner assumes that matches are spread evenly, and so expects to find them early in the primary key.
"""

import pytest

from tasks_app.domain.alerts import sending
from tasks_app.domain.controls import bulk_replay
from tasks_app.domain.queries import event_feed, task_lists
from tasks_app.domain.queries.task_filters import TaskFilter
from tasks_app.domain.reports import attention
from tests.support.domain.query_costs import rows_by_packet
from tests.support.domain.table_statistics import analyze_tables, discard_rows_and_statistics
from tests.tasks_app import factories as f

pytestmark = pytest.mark.postgresql_only("the other engines obey index hints")

OTHERS, MATCHES, PAGE = 10_000, 10_000, 10
ROWS_MAX = 2_500  # The summary counts up to 1,001.


@pytest.fixture(autouse=True)
def discard_copies(tenant):
    """They have no history, and their statistics would change the plans in later tests."""
    yield
    discard_rows_and_statistics()
    f.execute("UPDATE orbit_queue SET unfinished = 0; UPDATE orbit_application SET unfinished = 0")


def expensive_statements(*calls):
    f.execute("CLUSTER orbit_task USING orbit_task_pkey")  # Real tasks are stored in the order of their IDs.
    analyze_tables()
    with rows_by_packet() as packets:
        for call in calls:
            assert call()
    return [sql for sql, rows in packets if rows > ROWS_MAX]


def test_a_reader_at_the_end_of_the_feed_does_not_read_the_events_before(tenant):
    f.backlog(f.submit(tenant), OTHERS)
    f.backlog(f.submit(f.make_tenant()), MATCHES)  # Nobody reads this tenant's feed.
    f.execute(
        "INSERT INTO orbit_event"
        " (event_id, task_id, queue_id, namespace_id, type, revision, state, created_at, position)"
        " SELECT task_id, task_id, queue_id, namespace_id, 'ACCEPTED', 1, state, created_at,"
        " CASE namespace_id WHEN %s THEN ROW_NUMBER() OVER () END FROM orbit_task ORDER BY task_id",
        [tenant.namespace_id],
    )

    assert expensive_statements(lambda: event_feed.has_new_events(tenant.namespace_id, after=OTHERS)) == []


def test_the_first_tasks_of_a_new_tenant_are_found_without_reading_older_ones(tenant):
    f.backlog(f.submit(f.make_tenant()), OTHERS)
    f.backlog(f.submit(tenant), MATCHES)

    def oldest():
        return task_lists.matching_ids(tenant.principal, TaskFilter(), limit=PAGE, after=None)[0]

    assert expensive_statements(oldest) == []


def test_a_burst_of_failures_is_found_without_reading_older_tasks(tenant, monkeypatch):
    monkeypatch.setattr(attention, "GROUPED_MAX", PAGE)
    failed = f.submit(tenant)
    f.finish(f.run_one(tenant), f.Report.FAILED)
    f.backlog(f.submit(tenant), OTHERS // 10)
    f.backlog(f.submit(f.make_tenant()), OTHERS)
    f.backlog(failed, MATCHES)

    found = expensive_statements(
        lambda: attention.tasks_needing_attention("DEAD").count,
        lambda: attention.dead_groups()[0],
        lambda: sending._namespaces_with("DEAD"),
        lambda: bulk_replay._select(tenant.principal, bulk_replay.ReplayCriteria(tenant.queue_id, limit=PAGE)),
    )

    assert found == []
