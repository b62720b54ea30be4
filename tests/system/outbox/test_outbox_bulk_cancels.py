"""Both outbox relays deliver many cancels together."""

from collections import Counter

import pytest
from django.db import connection, transaction
from django.utils import timezone

from orbit_sdk import SubmitTask
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry
from orbit_sdk.contrib.django.outbox import controls
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.outbox.controls import OutboxControl
from orbit_sdk.contrib.django.relay.relay import Relay
from orbit_sdk.testing import InMemoryOrbit
from orbit_sdk.testing.simulation.orbit import _MemoryTransport
from tasks_app.models import AuditEntry, Task
from tests.support.sdk.relays import node as node
from tests.support.sdk.relays import outbox_statements, outcomes, write
from tests.support.sdk.relays import send as send

pytestmark = [pytest.mark.database, pytest.mark.each_engine, pytest.mark.usefixtures("transactional_db")]
SENT, UNSENT = ([f"{name}{number}" for number in range(30)] for name in ("sent", "unsent"))


def control(key):
    return OutboxControl(outbox.reference_of(key), InMemoryOrbit)


@transaction.atomic
def cancel(*keys):
    for key in keys:
        control(key).cancel(f"because of {key}")


def test_one_round_delivers_the_cancels_and_a_new_task_with_a_few_statements(send):
    write(*SENT)
    send()
    write(*UNSENT)
    with outbox_statements() as stored:
        cancel(*SENT, *UNSENT)
    write("new")

    with outbox_statements() as delivered:
        send()

    assert set(outcomes().values()) == {("SENT", "")} and not OutboxCommand.objects.exists()
    assert len(stored) <= 3 * len(SENT) + 4 * len(UNSENT)
    assert len(delivered) <= 12


def test_each_task_is_canceled_once_with_its_reason_and_after_its_signals(node):
    write("sent", "looks-unsent", "pruned", "signaled", "kept")
    node.send()
    OutboxEntry.objects.filter(key="looks-unsent").update(state="PENDING", task_id="")
    OutboxEntry.objects.filter(key="pruned").delete()
    write("unsent")
    keys = ["looks-unsent", "pruned", "sent", "signaled", "unsent"]
    with transaction.atomic():
        cancel("looks-unsent", "pruned", "sent", "unsent")
        control("signaled").signal("go", None)
        cancel(*keys)

    node.send()

    reasons = AuditEntry.objects.filter(action="task.cancel").values_list("reason", flat=True)
    assert sorted(reasons) == [f"because of {key}" for key in keys]
    assert Counter(Task.objects.values_list("state", flat=True)) == {"CANCELED": 5, "READY": 1}
    assert not OutboxCommand.objects.exists()


def test_more_unsent_tasks_are_canceled_than_their_queue_has_room_for(send):
    write(*UNSENT[:6], queue="main")
    cancel(*UNSENT[:6])

    send()

    assert not OutboxCommand.objects.exists()


def test_cancels_and_the_unique_calls_behind_them_take_few_requests(monkeypatch, caplog):
    orbit, requests, serve = InMemoryOrbit(queues=["work"]), [], _MemoryTransport._serve

    def observe(transport, request):
        requests.append(request.path)
        return serve(transport, request)

    relay = Relay(orbit)
    for key in SENT:
        outbox.add(key, SubmitTask("work", "h", None, unique_key=key))
    relay.run_once()
    orbit.become_unknown(outbox.reference_of(SENT[0]))
    (failed,) = orbit.list_tasks(states=["UNKNOWN"])
    orbit.reconcile_task(failed.task_id, failed.revision, "FAILED", "checked")
    write(*UNSENT[:10])
    cancel(*SENT, *UNSENT[:10])
    for key in SENT[1:]:
        outbox.add(f"{key}-again", SubmitTask("work", "h", None, unique_key=key))
    monkeypatch.setattr(_MemoryTransport, "_serve", observe)

    for _ in range(3):
        relay.run_once()

    assert len(requests) <= 3
    assert Counter(task.state for task in orbit.list_tasks()) == {"FAILED": 1, "CANCELED": 39, "READY": 29}
    assert [refusal[2] for refusal in control(SENT[0]).refusals()] == ["FAILED_PRECONDITION"]
    assert outbox.reference_of(SENT[0]) in caplog.text


@pytest.mark.skipif(connection.vendor != "postgresql", reason="reads PostgreSQL's counters")
def test_entries_are_found_without_a_scan_of_the_outbox():
    OutboxEntry.objects.bulk_create(outbox.new_entry(f"k{n}", "{}", 0, "", timezone.now()) for n in range(1000))
    scanned = "SELECT pg_stat_get_xact_tuples_returned('orbit_outbox_outboxentry'::regclass)"
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute(scanned)
        before = cursor.fetchone()

        assert len(controls.find_entries([outbox.reference_of(f"k{n}") for n in range(990, 1010)])) == 10

        cursor.execute(scanned)
        assert cursor.fetchone() == before


@pytest.mark.parametrize(("canceled_queue", "other_queue"), [("main", "work"), ("work", "main")])
def test_a_unique_call_does_not_wait_for_a_cancel_in_another_queue(send, canceled_queue, other_queue):
    outbox.add("canceled", SubmitTask(canceled_queue, "h", None, unique_key="k"))
    cancel("canceled")
    outbox.add("other", SubmitTask(other_queue, "h", None, unique_key="k"))

    send()

    assert outcomes()["other"] == ("SENT", "")
