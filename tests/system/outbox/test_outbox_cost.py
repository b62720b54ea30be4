"""What the outbox's statements cost on MariaDB, even if the table's statistics are stale: counted in rows, not time."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

import pytest
from django.db import connection
from django.db.backends.utils import CursorWrapper
from django.db.models.signals import post_delete
from django.utils import timezone

from orbit_project.serving.outboxes import Outbox
from orbit_sdk import Debounce, SubmitTask
from orbit_sdk.contract.outbox.pruning import KEPT
from orbit_sdk.contract.outbox.relay import ORDERS
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry
from orbit_sdk.contrib.django.outbox import batches
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.outbox.controls import OutboxControl
from orbit_sdk.contrib.django.outbox.indexes import keys_of
from orbit_sdk.contrib.django.relay import relay
from orbit_sdk.testing import InMemoryOrbit
from tests.support.sdk.relays import SendBatch, write
from tests.support.sdk.relays import node as node
from tests.support.sdk.relays import send as send

pytestmark = [pytest.mark.database, pytest.mark.mariadb_only("reads the session's status counters")]
BACKLOG = 1500
ROWS_MAX = 400  # for one statement: a few for each entry that a test sends
ROWS_READ = "^Handler_(read|icp_attempts)"  # The second counts the index entries that InnoDB itself filters.
TABLE = OutboxEntry._meta.db_table


def execute(*statements: str) -> None:
    with connection.cursor() as cursor:
        for statement in statements:
            cursor.execute(statement)


@pytest.fixture(params=[0, 3], ids=["analyzed empty", "analyzed small"])
def stale_statistics(request: pytest.FixtureRequest, transactional_db: None) -> Iterator[None]:
    """The table is analyzed while it has hardly any entries, and InnoDB does not update the statistics."""
    empty_the_tables()
    execute(f"ALTER TABLE {TABLE} STATS_AUTO_RECALC = 0")
    write(*(f"early{number}" for number in range(request.param)))
    execute(f"ANALYZE TABLE {TABLE}", f"DELETE FROM {TABLE}")
    yield
    execute(f"ALTER TABLE {TABLE} STATS_AUTO_RECALC = DEFAULT")
    empty_the_tables()


def empty_the_tables() -> None:
    """The counters include deleted and changed rows until InnoDB purges them, which other test processes can delay."""
    execute(f"TRUNCATE TABLE {TABLE}", f"TRUNCATE TABLE {OutboxCommand._meta.db_table}")


def reload_statistics() -> None:
    """Make InnoDB forget the inserts that it has counted since the analysis, as a restart does."""
    execute(f"RENAME TABLE {TABLE} TO renamed_outbox, renamed_outbox TO {TABLE}")


@contextmanager
def counted(counters: str) -> Iterator[list[tuple[int, str]]]:
    """Collect each statement on the outbox's tables, on any connection, with what it adds to the status counters."""
    seen: list[tuple[int, str]] = []
    execute = CursorWrapper._execute

    def total(cursor: CursorWrapper) -> int:
        with cursor.db.connection.cursor() as status:
            status.execute("SHOW SESSION STATUS WHERE Variable_name RLIKE %s", [counters])
            return sum(int(value) for _, value in status.fetchall())

    def observe(cursor: CursorWrapper, statement: str, *arguments: Any) -> Any:
        if "orbit_outbox_" not in statement:
            return execute(cursor, statement, *arguments)
        first, before = total(cursor), total(cursor)  # Reading the counters also adds to them.
        result = execute(cursor, statement, *arguments)
        seen.append((total(cursor) - before - (before - first), statement))
        return result

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(CursorWrapper, "_execute", observe)
        yield seen


def assert_reads_few_rows(action: Callable[[], object]) -> None:
    if connection.mysql_is_mariadb:  # After a restart, MySQL can sort the backlog until it has new statistics.
        reload_statistics()
    with counted(ROWS_READ) as seen:
        action()
    assert seen
    assert [(rows, statement) for rows, statement in seen if rows > ROWS_MAX] == []


def write_backlog(*, fairness_keys: int) -> None:
    tasks = [SubmitTask("work", "h", None, fairness_key=f"f{number}") for number in range(fairness_keys)]
    forms = [(outbox.encode_request(task), 0, keys_of(task)) for task in tasks]
    entries = [batches.NewEntry(f"k{n}", True, *forms[n * len(forms) // BACKLOG]) for n in range(BACKLOG)]
    batches.add_many(entries)


def write_idle_entries(**columns: Any) -> None:
    request, now = outbox.encode_request(SubmitTask("work", "h", None)), timezone.now()
    columns = {"request": request, "next_attempt_at": now, "created_at": now, "updated_at": now, **columns}
    keys = [f"k{number}" for number in range(BACKLOG)]
    OutboxEntry.objects.bulk_create(OutboxEntry(key=key, key_digest=outbox.digest_of(key), **columns) for key in keys)


def write_history() -> None:
    write_idle_entries(state="SENT", task_id="t")


def sent() -> int:
    return OutboxEntry.objects.filter(state="SENT").count()


def test_a_batch_in_either_order_does_not_read_the_backlog(send: SendBatch, stale_statistics: None) -> None:
    write_backlog(fairness_keys=3)

    assert_reads_few_rows(lambda: [send() for _ in ORDERS])

    assert sent() == 32 * len(ORDERS)


def test_the_sdk_polls_without_reading_postponed_entries(stale_statistics: None) -> None:
    write_idle_entries(next_attempt_at=timezone.now() + timedelta(days=1))

    assert_reads_few_rows(relay.Relay(InMemoryOrbit()).run_once)


def test_bursts_and_commands_do_not_read_the_sent_entries(send: SendBatch, stale_statistics: None) -> None:
    write_history()
    for number in range(20):
        outbox.add(f"d{number}", SubmitTask("work", "h", None, debounce=Debounce(f"b{number % 2}", 3600)))
    canceled = [f"canceled{number}" for number in range(8)]
    write(*canceled)

    def cancel_and_send() -> None:
        for key in canceled:
            OutboxControl(outbox.reference_of(key), InMemoryOrbit).cancel(None)
        send()

    assert_reads_few_rows(cancel_and_send)

    assert not OutboxEntry.objects.filter(state="PENDING").exists()


@pytest.mark.parametrize("kind", ["sdk", "node"])
def test_pruning_reads_only_the_expired_entries(node: Outbox, stale_statistics: None, kind: str) -> None:
    write_history()
    cutoff = timezone.now() - KEPT
    old, expired = cutoff - timedelta(days=1), [f"k{number}" for number in range(40)]
    OutboxEntry.objects.filter(key__in=expired).update(next_attempt_at=old, updated_at=old)

    assert_reads_few_rows(node.send if kind == "node" else lambda: relay.Relay(InMemoryOrbit()).prune_sent(cutoff))

    assert sent() == BACKLOG - len(expired)


def test_the_project_is_notified_of_pruned_entries(transactional_db: None) -> None:
    write("k")
    OutboxEntry.objects.update(state="SENT", task_id="t")
    deleted: list[str] = []

    def receive(instance: OutboxEntry, **kwargs: Any) -> None:
        deleted.append(instance.key)

    post_delete.connect(receive, sender=OutboxEntry)
    try:
        relay.Relay(InMemoryOrbit()).prune_sent(timezone.now() + timedelta(hours=1))
    finally:
        post_delete.disconnect(receive, sender=OutboxEntry)

    assert deleted == ["k"]


def test_recording_a_sent_batch_needs_no_temporary_table_on_disk(send: SendBatch) -> None:
    write(*(f"k{number}" for number in range(32)))

    with counted("^Created_tmp_disk_tables") as seen:
        send()

    assert [tables for tables, statement in seen if statement.startswith("UPDATE")] == [0]
    assert [statement for tables, statement in seen if tables and "UNION" in statement] == []
