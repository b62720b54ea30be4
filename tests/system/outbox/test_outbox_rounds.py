"""What a round without a backlog costs, and whether it asks for another."""

from datetime import timedelta

import pytest
from django.utils import timezone

from orbit_project.serving.outboxes import Outbox
from orbit_sdk import SubmitTask
from orbit_sdk.contract.limits import BATCH_BODY_BYTES_MAX, BATCH_ITEMS_MAX
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.outbox.controls import OutboxControl
from orbit_sdk.contrib.django.relay import relay
from orbit_sdk.testing import InMemoryOrbit
from tests.support.sdk.relays import node as node
from tests.support.sdk.relays import outbox_statements, write

pytestmark = [pytest.mark.django_db, pytest.mark.each_engine]


@pytest.fixture
def sender() -> relay.Relay:
    return relay.Relay(InMemoryOrbit(queues=["work"]))


def test_a_lone_entry_takes_one_read_and_one_update(sender: relay.Relay) -> None:
    write("k")

    with outbox_statements() as verbs:
        done = sender.run_once()

    assert (verbs, done.sent, done.may_have_more) == (["SELECT", "UPDATE"], 1, False)


def test_entries_that_do_not_fit_ask_for_another_round(sender: relay.Relay) -> None:
    for number in range(20):
        outbox.add(f"k{number}", SubmitTask("work", "h", "x" * (BATCH_BODY_BYTES_MAX // 20)))

    assert sender.run_once().may_have_more


def test_only_the_large_entries_that_are_sent_are_read(sender: relay.Relay, monkeypatch: pytest.MonkeyPatch) -> None:
    size = BATCH_BODY_BYTES_MAX * 2 // 5
    for number in range(6):
        outbox.add(f"k{number}", SubmitTask("work", "h", "x" * size))
    read, rows = [], sender._table.execute
    monkeypatch.setattr(sender._table, "execute", lambda *given: read.append(rows(*given)) or read[-1])

    assert sender.run_once().sent == 2
    assert len(str(read)) // size == 2


@pytest.mark.parametrize("state", ["PENDING", "REFUSED"])
def test_a_signal_that_waits_for_its_entry_adds_nothing_to_a_poll(sender: relay.Relay, state: str) -> None:
    write("k")
    OutboxControl(outbox.reference_of("k"), InMemoryOrbit).signal("approved", None)
    OutboxEntry.objects.update(state=state, next_attempt_at=timezone.now() + timedelta(hours=1))

    with outbox_statements() as verbs:
        sender.run_once()

    assert verbs == ["SELECT"]


def test_a_woken_node_reads_again_only_after_a_full_batch(node: Outbox) -> None:
    write(*(f"k{number}" for number in range(BATCH_ITEMS_MAX + 1)))

    assert [node.send(was_woken=True) for _ in range(2)] == [True, False]
