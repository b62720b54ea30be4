"""Both outbox relays bring the entries of a sequence to Orbit in order."""

import random
from datetime import timedelta

import pytest
from django.utils import timezone

from orbit_sdk import SubmitTask
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry, OutboxPlace
from orbit_sdk.contrib.django.outbox import batches
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.outbox.indexes import keys_of
from orbit_sdk.contrib.django.relay.relay import Relay
from orbit_sdk.testing import InMemoryOrbit
from tests.support.sdk.relays import QUEUE_LIMIT, SendBatch, intercept
from tests.support.sdk.relays import send as send
from tests.system.outbox.test_outbox_order import HOUR, call, cancel, flood

pytestmark = [pytest.mark.database, pytest.mark.each_engine]


def sent() -> set[str]:
    return set(OutboxEntry.objects.filter(state="SENT").values_list("key", flat=True))


def make_due() -> None:
    for model in (OutboxEntry, OutboxCommand):
        model.objects.update(next_attempt_at=timezone.now() - timedelta(seconds=1))


@pytest.mark.parametrize("were_refused", [False, True])
def test_priorities_fairness_keys_and_given_keys_change_no_order(send: SendBatch, were_refused: bool) -> None:
    tasks = [SubmitTask("work", "h", n, sequence_key="s", fairness_key=str(n // 70)) for n in range(80)]
    rows = [batches.NewEntry(str(n), False, outbox.encode_request(t), n % 9, keys_of(t)) for n, t in enumerate(tasks)]
    batches.add_many(rows)
    if were_refused:  # as by a relay of an earlier release
        OutboxEntry.objects.update(state="REFUSED", error_code="INVALID_ARGUMENT")
        outbox.retry_all(OutboxEntry.objects.all())

    for count in (32, 64, 80):
        send()
        assert sent() == set(map(str, range(count)))
    assert not OutboxPlace.objects.exists()


def test_a_full_queue_holds_up_only_its_sequence(send: SendBatch) -> None:
    flood("main", QUEUE_LIMIT)
    send()
    before = sent()
    for number in range(40):
        call(str(number), "main" if number < 3 else "work", sequence_key="s", priority=9)
    call("other", sequence_key="S")

    send()
    OutboxEntry.objects.filter(key="0").update(next_attempt_at=timezone.now() + HOUR)
    send()
    send()

    assert sent() - before == {"other"}
    assert OutboxEntry.objects.get(attempts__gt=0).key == "0"
    assert not OutboxEntry.objects.filter(state="PENDING", next_attempt_at__lte=timezone.now()).exists()


def test_refused_and_deleted_entries_leave_the_sequence(send: SendBatch) -> None:
    call("refused", sequence_key="s", priority=99)
    call("second", sequence_key="s")
    send()
    call("deleted", sequence_key="s")
    call("last", sequence_key="s")
    OutboxEntry.objects.filter(key="deleted").delete()

    send()

    assert sent() == {"second", "last"}


def test_no_entry_passes_one_that_waits_for_a_cancel(send: SendBatch) -> None:
    call("holder", unique_key="u")
    send()
    cancel("holder")
    call("first", sequence_key="s", unique_key="u")
    call("second", sequence_key="s")
    OutboxCommand.objects.update(next_attempt_at=timezone.now() + HOUR)

    send()
    assert sent() == {"holder"}
    make_due()
    send()
    send()
    assert sent() == {"holder", "first", "second"}


def test_a_canceled_entry_does_not_wait_for_the_head_of_its_sequence(send: SendBatch) -> None:
    flood("main", QUEUE_LIMIT)
    for key in ("head", "canceled"):
        call(key, "main", sequence_key="s")
    send()
    cancel("canceled")

    send()

    assert {"head", "canceled"} & sent() == {"canceled"}


def test_the_place_of_a_canceled_entry_is_pruned_with_it(send: SendBatch) -> None:
    call("canceled", sequence_key="s")
    cancel("canceled")
    send()

    Relay(InMemoryOrbit()).prune_sent(timezone.now() + HOUR)

    assert not OutboxPlace.objects.exists()


@pytest.mark.parametrize("seed", range(3))
def test_overlapping_relays_with_lost_replies_keep_the_order(db: None, monkeypatch, seed: int) -> None:
    chance, orbit = random.Random(seed), InMemoryOrbit(queues=["work"])
    orbit.create_queue("main", max_unfinished=2)
    for number in range(60):
        queue = chance.choices(["work", "main", "missing"], [8, 4, 1])[0]
        task = SubmitTask(queue, "h", number, sequence_key=str(number % 3), priority=chance.randrange(9))
        outbox.add(str(number), task)

    def submit_late(rows, request):
        if chance.random() < 0.1:
            Relay(orbit, batch=5).run_once()
        if chance.random() < 0.3:
            chance.choice([orbit.lose_next_answer, orbit.unknown_next_commit])(took_effect=chance.random() < 0.5)
        return request()

    intercept(monkeypatch, submit_late)
    while OutboxEntry.objects.filter(state="PENDING").exists():
        Relay(orbit).run_once()
        make_due()
        for row in orbit.store.tasks.values():
            orbit.store.stop(row)

    accepted = [int(row.document["payload"]) for row in orbit.store.tasks.values()]
    assert len(accepted) == OutboxEntry.objects.exclude(request__contains="missing").count()
    assert sorted(accepted, key=lambda n: n % 3) == sorted(accepted, key=lambda n: (n % 3, n))
