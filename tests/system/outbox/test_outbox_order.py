"""Both outbox relays send a cancel before the calls that followed it, and let queues take turns."""

from datetime import timedelta
from typing import Any

import pytest
from django.db import transaction
from django.utils import timezone

from orbit_sdk import Debounce, SubmitTask
from orbit_sdk.contract.idempotency_keys import new_outbox_key
from orbit_sdk.contract.outbox import table
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry
from orbit_sdk.contrib.django.outbox import batches
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.outbox.controls import OutboxControl
from orbit_sdk.contrib.django.outbox.indexes import keys_of
from orbit_sdk.contrib.django.relay import relay
from orbit_sdk.testing import InMemoryOrbit
from tests.support.sdk.relays import QUEUE_LIMIT, SendBatch, write
from tests.support.sdk.relays import send as send

pytestmark = [pytest.mark.database, pytest.mark.each_engine]
HOUR = timedelta(hours=1)


def call(key: str, queue: str = "work", **options: Any) -> None:
    outbox.add(key, SubmitTask(queue, "h", None, **options))


@transaction.atomic
def cancel(key: str) -> None:
    OutboxControl(outbox.reference_of(key), InMemoryOrbit).cancel(None)


def task_of(key: str) -> str:
    return OutboxEntry.objects.get(key=key).task_id


def flood(queue: str, count: int, *, keys: int = 0) -> None:
    tasks = [SubmitTask(queue, "h", None, fairness_key=str(n % keys) if keys else None) for n in range(count)]
    entries = [batches.NewEntry(new_outbox_key(), True, outbox.encode_request(one), 0, keys_of(one)) for one in tasks]
    batches.add_many(entries)


@pytest.mark.parametrize("old_entry", ["sent", "looks unsent", "pruned", "of an earlier release"])
def test_only_the_calls_before_a_cancel_join_its_task(send: SendBatch, old_entry: str) -> None:
    call("old", unique_key="k")
    send()
    old_task = task_of("old")
    if old_entry == "looks unsent":
        OutboxEntry.objects.update(state="PENDING", task_id="")
    elif old_entry == "pruned":
        OutboxEntry.objects.all().delete()
    elif old_entry == "of an earlier release":
        OutboxEntry.objects.update(fairness_hash=0)
    call("before", unique_key="k")
    OutboxControl(outbox.reference_of("before"), InMemoryOrbit).signal("go", None)
    cancel("old")
    call("after", unique_key="k", priority=9)

    send()
    send()

    assert task_of("before") == old_task
    assert task_of("after") not in (old_task, "")
    assert not OutboxCommand.objects.exists()


@pytest.mark.parametrize("options", [{"unique_key": "k"}, {"debounce": Debounce("k", HOUR)}])
def test_a_postponed_cancel_holds_only_the_keyed_calls_of_its_queue(send: SendBatch, options: dict[str, Any]) -> None:
    call("old", **options)
    send()
    cancel("old")
    OutboxCommand.objects.update(next_attempt_at=timezone.now() + HOUR)
    call("new", **options)
    call("plain")
    call("elsewhere", "main", **options)

    send()

    held = OutboxEntry.objects.get(state="PENDING")
    assert (held.key, held.next_attempt_at > held.created_at) == ("new", True)
    OutboxCommand.objects.update(state="REFUSED")
    OutboxEntry.objects.update(next_attempt_at=timezone.now())
    send()
    assert task_of("new")


def test_a_call_that_expired_in_the_outbox_needs_no_room(send: SendBatch) -> None:
    flood("main", QUEUE_LIMIT)
    call("expired", "main", expires_in_ms=60_000, resource_key="r", fairness_key="f")
    OutboxEntry.objects.update(created_at=timezone.now() - HOUR)

    send()

    assert task_of("expired")


@pytest.mark.parametrize("keys", [0, 300])
@pytest.mark.parametrize(("flooded", "idle"), [("work", "main"), ("main", "work")], ids=["with room", "full"])
def test_a_backlog_does_not_delay_another_queue(send: SendBatch, flooded: str, idle: str, keys: int) -> None:
    flood(flooded, 300, keys=keys)
    send()
    write("single", queue=idle)

    send()

    assert task_of("single")


@pytest.mark.parametrize(("batch_bytes", "rounds"), [(table.BODY_BYTES_MAX, 3), (1, 9)])
def test_more_queues_than_fit_a_batch_take_turns(
    db: None, monkeypatch: pytest.MonkeyPatch, batch_bytes: int, rounds: int
) -> None:
    monkeypatch.setattr(table, "BODY_BYTES_MAX", batch_bytes)
    queues = [f"q{number}" for number in range(9)]
    orbit = InMemoryOrbit(queues=queues)
    for queue in queues:
        flood(queue, 40, keys=3)
    sender = relay.Relay(orbit)

    for _ in range(rounds):
        sender.run_once()

    assert len({task.queue_id for task in orbit.list_tasks()}) == len(queues)


@pytest.mark.parametrize("is_before_1_6", [True, False])
def test_only_an_entry_from_before_1_6_outlives_its_period_in_the_outbox(send: SendBatch, is_before_1_6: bool) -> None:
    call("late", unique_key="k", expires_in_ms=60_000)
    OutboxEntry.objects.update(created_at=timezone.now() - HOUR)
    if is_before_1_6:
        OutboxEntry.objects.update(fairness_hash=16**15)  # the highest hash that 1.5.0 writes
    send()
    call("next", unique_key="k")

    send()

    assert (task_of("next") == task_of("late") != "") is is_before_1_6  # No call joins an expired task.
