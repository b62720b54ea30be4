"""Both outbox relays record the outcomes of a batch with one statement."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from django.db import connection, connections, transaction
from django.utils import timezone

from orbit_sdk.contrib.django.models import OutboxEntry
from tests.support.sdk.relays import QUEUE_LIMIT, Crash, SendBatch, outbox_statements, outcomes, write
from tests.support.sdk.relays import send as send
from tests.support.waiting import eventually

pytestmark = [pytest.mark.database, pytest.mark.each_engine]
WAIT_SECONDS = 30


def test_a_full_batch_takes_three_statements_of_which_one_writes(send: SendBatch) -> None:
    send()
    write(*(f"k{number}" for number in range(32)))

    with outbox_statements() as verbs:
        send()

    assert len(verbs) <= 3
    assert [verb for verb in verbs if verb != "SELECT"] == ["UPDATE"]
    assert len(set(OutboxEntry.objects.filter(state="SENT").values_list("task_id"))) == 32


def test_sent_refused_and_postponed_entries_share_the_statement(send: SendBatch) -> None:
    write(*(f"fits{number}" for number in range(QUEUE_LIMIT)), queue="main")
    send()
    OutboxEntry.objects.all().delete()
    write("sent")
    write("refused", priority=99)
    write("later", queue="main")
    due_before = dict(OutboxEntry.objects.values_list("key", "next_attempt_at"))

    with outbox_statements() as verbs:
        send()

    assert verbs.count("UPDATE") == 1
    assert outcomes() == {
        "sent": ("SENT", ""),
        "refused": ("REFUSED", "INVALID_ARGUMENT"),
        "later": ("PENDING", "QUEUE_FULL"),
    }
    entries = OutboxEntry.objects.all()
    assert {entry.key: entry.attempts for entry in entries} == {"sent": 0, "refused": 0, "later": 1}
    assert [entry.key for entry in entries if entry.next_attempt_at != due_before[entry.key]] == ["later"]
    assert all(entry.updated_at > entry.created_at for entry in entries)


def test_the_errors_of_earlier_attempts_are_cleared_together(send: SendBatch) -> None:
    write("a", "b", "failed1", "failed2", "failed3")
    OutboxEntry.objects.filter(key__startswith="failed").update(error_code="UNAVAILABLE", error_message="down")

    with outbox_statements() as verbs:
        send()

    assert verbs.count("UPDATE") <= 2
    assert set(OutboxEntry.objects.values_list("state", "error_code", "error_message")) == {("SENT", "", "")}


def test_an_entry_that_was_canceled_during_the_request_stays_pending_as_a_tombstone(send: SendBatch) -> None:
    write("a", "canceled", "b")
    canceled = OutboxEntry.objects.filter(key="canceled")

    with outbox_statements(before_update=lambda: canceled.update(canceled_at=timezone.now())):
        send()

    assert outcomes() == {"a": ("SENT", ""), "canceled": ("PENDING", ""), "b": ("SENT", "")}


def test_a_crash_before_the_update_creates_no_second_task(send: SendBatch) -> None:
    def crash() -> None:
        raise Crash

    keys = [f"k{number}" for number in range(QUEUE_LIMIT)]
    write(*keys, queue="main")
    with outbox_statements(before_update=crash), pytest.raises(Crash):
        send()
    assert outcomes() == dict.fromkeys(keys, ("PENDING", ""))

    send()

    assert outcomes() == dict.fromkeys(keys, ("SENT", "")), "a second task would not have fitted into the queue"


@pytest.mark.mariadb_only("SQLite has one writer at a time")
def test_a_transaction_of_the_project_delays_only_the_entries_that_it_has_locked(send: SendBatch) -> None:
    write("first", "locked", "last")
    ids = dict(OutboxEntry.objects.values_list("key", "id"))

    def send_and_close() -> None:
        try:
            send()
        finally:
            connections.close_all()

    def notice_that_first_is_sent() -> None:
        eventually(lambda: outcomes()["first"] == ("SENT", ""))
        connection.close()

    with ThreadPoolExecutor(2) as pool:
        with transaction.atomic():
            write("uncommitted")
            OutboxEntry.objects.filter(pk=ids["locked"]).update(attempts=0)
            sending = pool.submit(send_and_close)
            pool.submit(notice_that_first_is_sent).result(WAIT_SECONDS)
            OutboxEntry.objects.filter(pk=ids["first"]).update(attempts=0)  # would deadlock if the relay held it
        sending.result(WAIT_SECONDS)

    assert outcomes() == {**dict.fromkeys(ids, ("SENT", "")), "uncommitted": ("PENDING", "")}


def test_entries_that_keep_waiting_cause_one_warning_with_the_reason(send: SendBatch, caplog) -> None:
    write(*(f"k{number}" for number in range(QUEUE_LIMIT + 2)), queue="main")

    for _ in range(6):
        OutboxEntry.objects.update(next_attempt_at=timezone.now())
        send()

    (warning,) = [record for record in caplog.records if "cannot be sent yet" in record.getMessage()]
    assert "QUEUE_FULL" in str(vars(warning))
