"""On PostgreSQL, a batch reads few entries of a backlog, whatever the table's statistics say."""

from datetime import timedelta

import pytest
from django.db import connection
from django.utils import timezone

from orbit_sdk import SubmitTask
from orbit_sdk.contract.outbox.relay import ORDERS
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox.entries import encode_request
from orbit_sdk.contrib.django.relay.relay import ProjectTable, Relay
from orbit_sdk.testing import InMemoryOrbit

pytestmark = [pytest.mark.django_db, pytest.mark.postgresql_only("reads its counters")]
TABLE = OutboxEntry._meta.db_table
BACKLOG = 6000
ROWS_MAX = 400  # for one batch


def insert(state: str, *, task_id: str = "", keys: int = 1, count: int = BACKLOG) -> None:
    connection.cursor().execute(
        f"INSERT INTO {TABLE} (key, key_digest, request, state, task_id, fairness_hash, attempts, error_code,"
        " error_message, next_attempt_at, created_at, updated_at)"
        f" SELECT n, '{state}' || n, %s, '{state}', %s, mod(n, {keys}), 0, '', '', now(), now(), now()"
        f" FROM generate_series(1, {count}) n",
        [encode_request(SubmitTask("work", "h", None)), task_id],
    )


def rows_read() -> int:
    with connection.cursor() as cursor:
        cursor.execute(
            f"SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_all_tables WHERE relid = '{TABLE}'::regclass"
        )
        return cursor.fetchone()[0]


def index_entries_read() -> int:
    """Dead ones count too."""
    with connection.cursor() as cursor:
        indexes = f"pg_index WHERE indrelid = '{TABLE}'::regclass"
        cursor.execute(f"SELECT sum(pg_stat_get_xact_tuples_returned(indexrelid)) FROM {indexes}")
        return cursor.fetchone()[0]


def with_bookmark(relay: Relay) -> ProjectTable:
    table = relay._table
    table.refresh_bookmark()
    table.bookmarks.check_snapshots = lambda: None
    table.bookmarks.has_old_snapshot = True  # The test's own transaction keeps the dead rows.
    table.find_work(1)
    table.bookmarks.refresh()
    return table


def test_a_bookmark_skips_sent_entries_and_misses_no_late_commit() -> None:
    connection.cursor().execute(f"CREATE TEMPORARY TABLE {TABLE} (LIKE {TABLE} INCLUDING ALL)")
    insert("REFUSED")
    OutboxEntry.objects.update(state="PENDING", next_attempt_at=timezone.now() - timedelta(hours=1))
    OutboxEntry.objects.update(state="SENT", task_id="t")
    relay = Relay(InMemoryOrbit(queues=["work"]))
    table = with_bookmark(relay)

    before = index_entries_read() + rows_read()
    assert not any(work.entries for work in [table.find_work(32), *(table.find_backlog(one, 32) for one in ORDERS)])
    assert index_entries_read() + rows_read() - before <= ROWS_MAX

    OutboxEntry.objects.filter(key="1").update(state="PENDING", task_id="")
    table.bookmarks.refresh()
    assert relay.run_once().sent == 1


@pytest.mark.parametrize("has_bookmark", [False, True])
@pytest.mark.parametrize("analyzed", ["never", "before the backlog", "between backlogs", "with the backlog"])
def test_a_batch_does_not_read_the_backlog(analyzed: str, has_bookmark: bool) -> None:
    execute = connection.cursor().execute
    execute(f"CREATE TEMPORARY TABLE {TABLE} (LIKE {TABLE} INCLUDING ALL)")  # without the statistics of other tests
    if analyzed == "before the backlog":
        insert("SENT", task_id="t")
        execute(f"ANALYZE {TABLE}")
    if analyzed == "between backlogs":  # The partial indexes have many pages and no rows.
        insert("REFUSED")
        execute(f"UPDATE {TABLE} SET state = 'SENT', task_id = 't'")
        execute(f"ANALYZE {TABLE}")
    insert("PENDING", keys=3)
    if analyzed == "with the backlog":
        execute(f"ANALYZE {TABLE}")
    relay = Relay(InMemoryOrbit(queues=["work"]))
    if has_bookmark:
        with_bookmark(relay)
    relay.run_once()

    rows = []
    for _ in ORDERS:
        before = rows_read()
        assert relay.run_once().sent == 32
        rows.append(rows_read() - before)

    assert max(rows) <= ROWS_MAX
