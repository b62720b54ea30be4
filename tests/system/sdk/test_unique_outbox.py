"""Unique Django tasks go through the outbox to a real node and to the in-memory Orbit."""

import secrets
from contextlib import nullcontext
from typing import Any

import pytest
from django.db import transaction

from orbit_sdk import OrbitClient, Worker
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.relay import Relay
from orbit_sdk.testing import InMemoryOrbit
from tests.support.sdk.backend import BACKEND, fresh_tasks

pytestmark = pytest.mark.django_db


@pytest.fixture
def orbit(either_orbit: OrbitClient) -> OrbitClient:
    return either_orbit


@pytest.fixture
def add(orbit: OrbitClient, queue: str, settings: Any, monkeypatch: pytest.MonkeyPatch) -> Any:
    settings.TASKS = {"default": {"BACKEND": BACKEND, "QUEUES": []}}
    monkeypatch.setattr(OrbitBackend, "client", orbit)  # The option CLIENT would bypass the outbox.
    return fresh_tasks().add.using(queue_name=queue, unique=True)


def run(orbit: OrbitClient, result: Any) -> str:
    """Run the result's task, which returns a new value each time."""
    queues = [orbit.credentials.queue_id(result.task.queue_name)]
    worker = Worker.from_credentials(orbit.credentials, queues=queues)
    worker.handler(result.task.module_path)(lambda ctx, payload: secrets.token_hex(8))
    try:
        if isinstance(orbit, InMemoryOrbit):
            orbit.run_pending(worker)
        else:
            worker.start()
        return result.wait(60).return_value
    finally:
        worker.close()


def test_four_overlapping_calls_and_a_later_one_run_twice(orbit: OrbitClient, queue: str, add: Any) -> None:
    overlapping = [add.enqueue(1), add.enqueue(a=1)]
    Relay(orbit).run_once()
    overlapping += add.enqueue_many([((1,), {})] * 2)
    Relay(orbit).run_once()
    value = run(orbit, overlapping[-1])
    later = add.enqueue(1)
    Relay(orbit).run_once()

    assert run(orbit, later) != value
    assert [result.wait(0).return_value for result in overlapping] == [value] * 4
    assert len(list(orbit.list_tasks(queue=queue))) == 2
    OutboxEntry.objects.all().delete()
    assert [add.get_result(result.id).return_value for result in overlapping] == [value] * 4


def test_signals_reach_the_shared_task_and_a_joined_call_cancels_only_itself(orbit: OrbitClient, add: Any) -> None:
    first, joined = add.enqueue(1), add.enqueue(1)
    first.signal("go", 1)
    joined.signal("go", 1)
    joined.signal("more", 2)
    Relay(orbit).run_once()
    joined.cancel()
    Relay(orbit).run_once()

    assert {step.name for step in orbit.task_steps(first.id)} == {"signal:go", "signal:more"}
    assert orbit.get_task(first.id).state == "READY", "the first call still wants it"
    first.cancel()
    Relay(orbit).run_once()
    assert joined.wait(0).metadata["orbit_state"] == "CANCELED"
    assert first.refusals == joined.refusals == []


@pytest.mark.parametrize("sender", [nullcontext, transaction.atomic], ids=["caller", "relay"])
def test_a_joined_call_that_spares_children_cancels_only_itself(orbit: OrbitClient, add: Any, sender: Any) -> None:
    first, joined = add.enqueue(1), add.enqueue(1)
    Relay(orbit).run_once()

    for result, state in ((joined, "READY"), (first, "CANCELED")):
        with sender():
            result.cancel("no longer needed", children=False)
        Relay(orbit).run_once()
        assert orbit.get_task(first.id).state == state
    assert first.refusals == joined.refusals == []


def test_canceling_an_unsent_call_leaves_the_existing_task(orbit: OrbitClient, add: Any) -> None:
    first = add.enqueue(1)
    Relay(orbit).run_once()
    unsent = add.enqueue(1)

    unsent.cancel()
    Relay(orbit).run_once()

    assert [orbit.get_task(result.id).state for result in (first, unsent)] == ["READY", "CANCELED"]


def test_a_backlog_joins_one_task_across_batches(orbit: OrbitClient, add: Any) -> None:
    backlog = add.enqueue_many([((1,), {})] * 40)

    assert [Relay(orbit).run_once().sent for _ in range(2)] == [32, 8]
    assert set(OutboxEntry.objects.values_list("task_id", flat=True)) == {orbit.get_task(backlog[0].id).task_id}
