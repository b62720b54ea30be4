"""Unique keys give the same answers on a real node and in the in-memory Orbit."""

import secrets
from typing import Any

import pytest

from orbit_sdk import Accepted, BatchItem, OrbitClient, SubmitTask, errors


@pytest.fixture
def orbit(either_orbit: OrbitClient) -> OrbitClient:
    return either_orbit


def a_key() -> str:
    return secrets.token_hex(8)


def submit(orbit: OrbitClient, queue: str, key: str | None = None, **fields: Any) -> Accepted:
    members = {"handler": "sync", "payload": None, "unique_key": "Zoë 1", **fields}
    return orbit.submit_task(key or a_key(), SubmitTask(queue, **members))


def test_a_call_joins_the_unfinished_task_even_in_a_full_queue(orbit: OrbitClient) -> None:
    queue = orbit.create_queue(a_key(), max_unfinished=1).name
    first = submit(orbit, queue, payload="first")

    second = submit(orbit, queue, payload="second", handler_version="v2", priority=5)

    assert (first.deduplicated, second.deduplicated, second.task_id) == (False, True, first.task_id)
    assert (second.task.payload, second.task.priority, second.task.unique_key) == ("first", 0, "Zoë 1")


def test_a_key_belongs_to_one_queue_and_handler(orbit: OrbitClient, queue: str) -> None:
    submit(orbit, queue)

    assert not submit(orbit, queue, unique_key="zoë 1").deduplicated
    assert not submit(orbit, queue, handler="other").deduplicated
    assert not submit(orbit, orbit.create_queue(a_key()).name).deduplicated


def test_a_repeated_request_keeps_its_task_after_that_has_ended(orbit: OrbitClient, queue: str) -> None:
    first, key = submit(orbit, queue).task_id, a_key()
    submit(orbit, queue, key)
    orbit.cancel_task(first, "1")

    assert submit(orbit, queue).task_id != first
    assert submit(orbit, queue, key).task_id == first
    with pytest.raises(errors.IdempotencyConflict):
        submit(orbit, queue, key, unique_key="other")


def test_the_items_of_a_batch_join_each_other(orbit: OrbitClient, queue: str) -> None:
    items = [BatchItem(a_key(), SubmitTask(queue, "sync", None, unique_key=key)) for key in "aba"]

    first, other, again = (item.receipt for item in orbit.submit_tasks(items).items)

    assert first.task_id == again.task_id != other.task_id
    assert (first.deduplicated, other.deduplicated, again.deduplicated) == (False, False, True)


def test_a_replay_needs_the_key_and_takes_it(orbit: OrbitClient, queue: str) -> None:
    ended = orbit.cancel_task(submit(orbit, queue).task_id, "1").task_id
    holder = submit(orbit, queue).task_id

    with pytest.raises(errors.FailedPrecondition) as refusal:
        orbit.replay_task(a_key(), ended)
    orbit.cancel_task(holder, "1")
    replay = orbit.replay_task(a_key(), ended)

    assert refusal.value.detail("task_id") == holder
    assert submit(orbit, queue).task_id == replay.task_id


def test_an_invalid_key_is_refused(orbit: OrbitClient, queue: str) -> None:
    for wrong in ("", "x" * 129, True):
        with pytest.raises(errors.InvalidArgument) as refusal:
            submit(orbit, queue, unique_key=wrong)
        assert refusal.value.detail("field") == "unique_key"
