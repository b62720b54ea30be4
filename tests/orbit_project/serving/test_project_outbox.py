"""A server keeps the plans of its statements on the outbox, which must suit a backlog that arrives later."""

from types import SimpleNamespace

import pytest
from django.db import connection

from orbit_project.serving import project_outbox
from orbit_project.serving.project_outbox import SharedTable
from tasks_app.contract.outbox.delegation import Source
from tasks_app.contract.outbox.relay import BATCH_ENTRIES_MAX
from tasks_app.contract.outbox.rows import Row
from tasks_app.databases.postgresql.prepared import USES_BEFORE_PREPARING
from tests.sdk.contrib.django.relay.test_backlog_cost import (
    BACKLOG,
    ROWS_MAX,
    TABLE,
    index_entries_read,
    insert,
    rows_read,
)

pytestmark = [pytest.mark.django_db, pytest.mark.postgresql_only("prepares statements")]


def execute(sql, params=None, on_count=None):
    with connection.cursor() as cursor:
        cursor.execute(sql, params)


def mark(table, ids):
    ledger = SimpleNamespace(also=execute, tx=SimpleNamespace(dialect=connection.dialect))
    rows = [Row({"key": str(entry_id)}, None, entry_id=entry_id) for entry_id in ids]
    table.marker(rows)(ledger, {str(entry_id): f"task-{entry_id}" for entry_id in ids})


def reads_of(action):
    before = index_entries_read() + rows_read()
    action()
    return index_entries_read() + rows_read() - before


def table_with_plans(analyzed_entries, batch):
    """Prepare the statements while the outbox has only sent entries, and then add a backlog."""
    execute(f"CREATE TEMPORARY TABLE {TABLE} (LIKE {TABLE} INCLUDING ALL)")
    insert("SENT", task_id="t", count=analyzed_entries)
    execute(f"ANALYZE {TABLE}")
    table = SharedTable(connection, Source("", "", TABLE, None, None, b"", None))
    table.record_outcomes({}, tombstones=())
    for _ in range(USES_BEFORE_PREPARING):
        mark(table, range(-batch, 0))
        mark(table, [-1])
        table.find_work(BATCH_ENTRIES_MAX)
    insert("PENDING")
    return table


@pytest.mark.parametrize("analyzed_entries", [0, 1, 1000])
def test_the_first_batch_of_a_backlog_is_marked_without_reading_the_rest(analyzed_entries):
    table = table_with_plans(analyzed_entries, BATCH_ENTRIES_MAX)

    assert reads_of(lambda: mark(table, range(2000, 2000 + BATCH_ENTRIES_MAX))) <= ROWS_MAX
    assert table.execute(f"SELECT COUNT(*) FROM {TABLE} WHERE task_id = 'task-' || id") == [(BATCH_ENTRIES_MAX,)]


def test_an_outdated_plan_reads_the_table_only_a_few_times_and_is_then_replaced(monkeypatch):
    monkeypatch.setattr(project_outbox, "SIZE_SECONDS", 0.0)
    table = table_with_plans(0, 2)

    assert reads_of(lambda: mark(table, [2000, 2001])) <= 5 * BACKLOG
    table.record_outcomes({}, tombstones=())
    assert reads_of(lambda: mark(table, [2002, 2003])) <= ROWS_MAX


def test_the_search_for_entries_is_planned_again_for_a_backlog():
    table = table_with_plans(1000, 1)
    mark(table, range(2000, 2000 + BATCH_ENTRIES_MAX))

    assert reads_of(lambda: table.find_work(BATCH_ENTRIES_MAX)) <= ROWS_MAX
