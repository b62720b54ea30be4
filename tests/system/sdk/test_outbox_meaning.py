"""A call means the same after its time in the outbox, on a real node and on the in-memory Orbit."""

import json
import threading
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
import time_machine
from django.db import transaction
from django.db.models import F

from orbit_sdk import App, Config, Debounce, IdempotencyConflict, InvalidRequest, OrbitClient, SubmitTask, Worker
from orbit_sdk.contract.idempotency_keys import new_outbox_key
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.relay import Relay
from orbit_sdk.models.tasks import Task
from orbit_sdk.testing import InMemoryOrbit
from tests.support.sdk.backend import BACKEND, fresh_tasks

pytestmark = pytest.mark.django_db
HOUR, HOUR_MS = timedelta(hours=1), 3_600_000
Late = Callable[..., Task]


@pytest.fixture
def orbit(either_orbit: OrbitClient) -> OrbitClient:
    return either_orbit


@pytest.fixture
def add(orbit: OrbitClient, queue: str, settings: Any, monkeypatch: pytest.MonkeyPatch) -> Any:
    settings.TASKS = {"default": {"BACKEND": BACKEND, "QUEUES": []}}
    monkeypatch.setattr(OrbitBackend, "client", orbit)  # The option CLIENT would bypass the outbox.
    return fresh_tasks().add.using(queue_name=queue, unique=True)


@pytest.fixture
def late(orbit: OrbitClient, queue: str) -> Late:
    """Sends a task that has been in the outbox for two hours."""

    def submit(**options: Any) -> Task:
        entry = outbox.add(new_outbox_key(), SubmitTask(queue, "h", None, **options))
        spend_two_hours()
        send(orbit)
        return orbit.get_task(outbox.reference_of(entry.key))

    return submit


def spend_two_hours() -> None:
    OutboxEntry.objects.update(created_at=F("created_at") - 2 * HOUR)


def send(orbit: OrbitClient) -> None:
    relay = Relay(orbit)
    while relay.run_once().seen:
        pass


def hours(period: timedelta) -> int:
    return round(period / HOUR)


def test_a_unique_call_after_the_cancel_of_a_waiting_task_is_a_new_task(orbit: OrbitClient, add: Any) -> None:
    old = add.enqueue(1)
    send(orbit)
    with transaction.atomic():
        old.cancel()
        new = add.enqueue(1)

    send(orbit)

    assert [orbit.get_task(result.id).state for result in (old, new)] == ["CANCELED", "READY"]


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("block", [transaction.atomic, nullcontext])
def test_a_unique_call_after_the_cancel_of_a_running_task_runs(orbit: OrbitClient, add: Any, block: Any) -> None:
    has_started, may_end = threading.Event(), threading.Event()
    worker = Worker.from_credentials(orbit.credentials, queues=[orbit.credentials.queue_id(add.queue_name)])

    @worker.handler(add.module_path)
    def handle(context: Any, payload: Any) -> Any:
        has_started.set()
        may_end.wait(60)
        return payload["id"]

    old = add.enqueue(1)
    send(orbit)
    run = (lambda: orbit.run_pending(worker)) if isinstance(orbit, InMemoryOrbit) else worker.start
    running = threading.Thread(target=run)
    running.start()
    try:
        assert has_started.wait(60)
        with block():
            old.cancel()
            new = add.enqueue(1)
        send(orbit)
        assert orbit.get_task(new.id).state == "SCHEDULED"
        may_end.set()
        running.join()

        assert new.wait(60).return_value == new.id
    finally:
        may_end.set()
        worker.close()


def test_a_call_that_expired_in_the_outbox_does_not_take_later_calls_with_it(orbit: OrbitClient, add: Any) -> None:
    old = add.using(expires_in=HOUR).enqueue(1)
    spend_two_hours()
    new = add.using(expires_in=HOUR).enqueue(1)

    send(orbit)

    assert [orbit.get_task(result.id).state for result in (old, new)] == ["EXPIRED", "READY"]


def test_an_entry_from_before_1_6_counts_its_periods_from_acceptance(orbit: OrbitClient, add: Any) -> None:
    new, old = (add.using(expires_in=HOUR).enqueue(number) for number in range(2))
    outbox.with_reference(old.id).update(fairness_hash=0)
    spend_two_hours()

    send(orbit)

    assert [orbit.get_task(result.id).state for result in (new, old)] == ["EXPIRED", "READY"]


def test_a_repeated_call_is_no_conflict_if_another_release_derived_its_key(orbit: OrbitClient, queue: str) -> None:
    first, again = (SubmitTask(queue, "h", [1, False], unique_key=f"args:{digit * 32}") for digit in "01")
    entry = outbox.add(queue, first)
    send(orbit)

    assert orbit.submit_task(queue, again).receipt.deduplicated
    assert outbox.add(queue, again) == entry
    for other in (replace(again, payload=[2]), replace(again, unique_key="args:own"), replace(again, unique_key=None)):
        with pytest.raises(IdempotencyConflict):
            orbit.submit_task(queue, other)
        with pytest.raises(outbox.OutboxConflict):
            outbox.add(queue, other)


def test_a_repeated_key_and_a_resend_stay_duplicates(orbit: OrbitClient, queue: str, add: Any) -> None:
    keyed = add.using(key=queue, expires_in=HOUR)
    first = keyed.enqueue(1)
    spend_two_hours()
    send(orbit)
    assert keyed.enqueue(1).id == first.id
    OutboxEntry.objects.all().delete()
    keyed.enqueue(1)

    send(orbit)

    (task,) = orbit.list_tasks(queue=queue)
    assert (task.state, task.task_id) == ("EXPIRED", OutboxEntry.objects.get().task_id)


def test_the_deepest_payload_that_the_outbox_takes_is_sent(orbit: OrbitClient, add: Any) -> None:
    deepest = json.loads("[" * 61 + "]" * 61)  # The request, its payload and `args` are three more levels.
    with pytest.raises(InvalidRequest, match="64 levels"):
        add.enqueue([deepest])
    result = add.enqueue(deepest)

    send(orbit)

    assert orbit.get_task(result.id).payload["args"] == [deepest]


def test_delays_and_deadlines_count_from_the_call(late: Late) -> None:
    delayed, overdue = late(delay_ms=3 * HOUR_MS, expires_in_ms=5 * HOUR_MS), late(delay_ms=HOUR_MS)

    assert [hours(time - delayed.created_at) for time in (delayed.available_at, delayed.deadline_at)] == [1, 3]
    assert (overdue.state, overdue.available_at) == ("READY", overdue.created_at)


def test_the_waits_of_a_burst_count_from_the_call(late: Late) -> None:
    first, second = (late(debounce=Debounce("k", wait * HOUR, 6 * HOUR)) for wait in (3, 6))

    assert [hours(task.available_at - task.created_at) for task in (first, second)] == [1, 4]


def test_an_overdue_debounced_call_leaves_time_for_a_newer_one(late: Late) -> None:
    task = late(debounce=Debounce("k", HOUR))

    assert task.available_at - task.created_at == timedelta(seconds=10)


def test_a_replay_gets_the_whole_period_again(orbit: OrbitClient, late: Late) -> None:
    expired = late(expires_in_ms=HOUR_MS)

    replay = orbit.get_task(orbit.replay_task(expired.task_id, expired.task_id).task_id)

    assert replay.deadline_at == replay.created_at + HOUR


def test_simulated_time_passes_for_a_call_that_waits_for_room() -> None:
    orbit = InMemoryOrbit()
    orbit.create_queue("full", max_unfinished=1)
    for key in ("fits", "waits"):
        outbox.add(key, SubmitTask("full", "h", None, expires_in_ms=HOUR_MS))
    send(orbit)

    orbit.advance(7200)
    OutboxEntry.objects.update(next_attempt_at=F("created_at"))
    send(orbit)

    assert [task.state for task in orbit.list_tasks()] == ["EXPIRED", "EXPIRED"]


@pytest.fixture(params=["Django", "App"])
def call_with(request: pytest.FixtureRequest, add: Any, queue: str) -> Callable[..., Callable[..., Any]]:
    """Returns the function that writes a call with these options to the outbox."""
    if request.param == "Django":
        return lambda **options: add.using(unique=False, **options).enqueue
    config = Config(default_queue=queue, outbox=True)
    return lambda **options: App(config).task(name="add", **options)(lambda number: number).delay


@pytest.mark.server_only("SQLite has the clock of its only machine")
@pytest.mark.parametrize("minutes", [-10, 10])
def test_a_wrong_clock_neither_delays_nor_expires_a_call(orbit: OrbitClient, call_with: Any, minutes: int) -> None:
    with time_machine.travel(datetime.now(UTC) + timedelta(minutes=minutes)):
        result = call_with(expires_in=300)(1)

    send(orbit)

    assert orbit.get_task(result.id).state == "READY"


def test_a_batch_takes_the_later_calls_of_its_debounce_keys_along(orbit: OrbitClient, call_with: Any) -> None:
    first, _, last = (call_with(debounce=Debounce(key, 3600))(1) for key in ("a", "b", "a"))

    Relay(orbit, batch=2).run_once()

    assert orbit.get_task(first.id).superseded_by == orbit.get_task(last.id).task_id
