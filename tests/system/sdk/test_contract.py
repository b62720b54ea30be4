"""One suite over two Orbits: what the in-memory one keeps is what a real node keeps, seen through the same client."""

import secrets
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any

import pytest

from orbit_sdk import BatchItem, OrbitClient, RetryPolicy, TaskState, errors
from tests.sdk.fake_api import a_task
from tests.support.in_turn import in_turn

NOWHERE = "f" * 32


@pytest.fixture
def orbit(either_orbit: OrbitClient) -> OrbitClient:
    return either_orbit


def a_key() -> str:
    return f"contract-{secrets.token_hex(8)}"


def test_an_accepted_task_can_be_read(orbit: OrbitClient, queue: str) -> None:
    before, clock_skew = datetime.now(UTC), timedelta(minutes=1)
    payload = {"n": 9007199254740993, "d": Decimal("0.1000000000000000055"), "list": [None, True, "ü😀"]}
    accepted = orbit.submit_task(a_key(), a_task(queue, payload=payload, priority=3, resource_key="disk"))

    task = orbit.get_task(accepted.task_id)

    assert not accepted.deduplicated
    assert (task.state, task.revision, task.priority, task.attempts) == (TaskState.READY, "1", 3, 0)
    assert (task.payload, task.resource_key, task.max_attempts) == (payload, "disk", 1)
    assert task.retry["mode"] == "NEVER"
    assert before - clock_skew <= task.created_at <= datetime.now(UTC) + clock_skew


def test_an_empty_queue_is_deleted_and_created_again(orbit: OrbitClient, queue: str) -> None:
    task_id = orbit.submit_task(key := a_key(), a_task(queue)).task_id
    with pytest.raises(errors.FailedPrecondition, match="unfinished tasks"):
        orbit.delete_queue(queue)
    orbit.cancel_task(task_id, revision="1")

    deleted = orbit.delete_queue(queue)

    assert deleted.deleted_at and deleted == orbit.delete_queue(queue) == orbit.get_queue(queue)
    assert queue not in [one.name for one in orbit.list_queues()]
    assert [task.task_id for task in orbit.list_tasks(queue=queue)] == [task_id]
    assert orbit.submit_task(key, a_task(queue)).deduplicated
    (item,) = orbit.submit_tasks([BatchItem(a_key(), a_task(queue))]).items
    assert (item.error.code, item.error.details[0]["deleted"]) == ("NOT_FOUND", True)
    for change in (lambda: orbit.replay_task(a_key(), task_id), lambda: orbit.pause_queue(queue)):
        with pytest.raises(errors.NotFound, match="was deleted"):
            change()
    assert orbit.create_queue(queue).queue_id == deleted.queue_id
    assert not orbit.replay_task(a_key(), task_id).deduplicated


SAFE_DEFAULTS = RetryPolicy.safe(3, initial_backoff_ms=1000, max_backoff_ms=60_000, multiplier=2)


@in_turn(
    ("one", "other"),
    [
        ({}, {"priority": 0}),
        ({}, {"delay_ms": 0}),
        ({}, {"retry": RetryPolicy.never()}),
        ({}, {"retry": RetryPolicy(max_attempts=1)}),
        ({"retry": RetryPolicy.safe()}, {"retry": SAFE_DEFAULTS}),
        ({"payload": {"a": 1, "b": [{"c": 1, "d": 2}]}}, {"payload": {"b": [{"d": 2, "c": 1}], "a": 1}}),
    ],
)
def test_the_same_content_written_another_way_is_the_same(orbit: OrbitClient, queue: str, one: Any, other: Any) -> None:
    key = a_key()
    first = orbit.submit_task(key, a_task(queue, **one))
    second = orbit.submit_task(key, a_task(queue, **other))

    assert (second.task_id, second.deduplicated) == (first.task_id, True)


@in_turn(
    "changes",
    [
        {"payload": {"n": 2}},
        {"payload": {"n": Decimal("1.0")}},
        {"priority": 1},
        {"delay_ms": 1},
        {"expires_in_ms": 60_000},
        {"handler_version": "v2"},
        {"resource_key": "disk"},
        {"retry": RetryPolicy.safe()},
    ],
)
def test_other_content_under_the_same_key_is_a_conflict(orbit: OrbitClient, queue: str, changes: Any) -> None:
    key = a_key()
    first = orbit.submit_task(key, a_task(queue))

    with pytest.raises(errors.IdempotencyConflict) as conflict:
        orbit.submit_task(key, a_task(queue, **changes))

    assert conflict.value.detail("task_id") == first.task_id


@in_turn(
    "changes",
    [
        {"priority": 10},
        {"priority": -1},
        {"handler": ""},
        {"handler": " h"},
        {"handler": "h" * 129},
        {"delay_ms": -1},
        {"delay_ms": 315_360_000_001},
        {"expires_in_ms": 0},
        {"expires_in_ms": 10, "delay_ms": 10},
        {"attempt_timeout_ms": 99},
        {"resource_key": ""},
        {"retry": RetryPolicy.safe(0)},
        {"retry": RetryPolicy.safe(initial_backoff_ms=5, max_backoff_ms=4)},
        {"retry": RetryPolicy.safe(multiplier=11)},
        {"retry": RetryPolicy(max_attempts=2)},
    ],
)
def test_what_breaks_a_rule_is_refused(orbit: OrbitClient, queue: str, changes: Any) -> None:
    with pytest.raises(errors.InvalidArgument):
        orbit.submit_task(a_key(), a_task(queue, **changes))


def test_a_payload_of_256_kib_is_the_largest(orbit: OrbitClient, queue: str) -> None:
    orbit.submit_task(a_key(), a_task(queue, payload="x" * (256 * 1024 - 2)))
    with pytest.raises(errors.PayloadTooLarge):
        orbit.submit_task(a_key(), a_task(queue, payload="x" * (256 * 1024 - 1)))


def test_a_queue_that_does_not_exist_is_not_found(orbit: OrbitClient) -> None:
    with pytest.raises(errors.NotFound):
        orbit.submit_task(a_key(), a_task(NOWHERE))


def test_a_full_queue_still_answers_for_what_it_accepted(orbit: OrbitClient) -> None:
    name = f"full-{secrets.token_hex(6)}"
    orbit.create_queue(name, max_unfinished=1)
    key = a_key()
    orbit.submit_task(key, a_task(name))

    with pytest.raises(errors.QueueFull) as full:
        orbit.submit_task(a_key(), a_task(name))

    assert full.value.retry_after == 1.0
    assert orbit.submit_task(key, a_task(name)).deduplicated


def test_each_item_of_a_batch_has_its_own_answer(orbit: OrbitClient, queue: str) -> None:
    known, changed = a_key(), a_key()
    orbit.submit_task(known, a_task(queue))
    orbit.submit_task(changed, a_task(queue))
    items = [
        BatchItem(a_key(), a_task(queue)),
        BatchItem(known, a_task(queue)),
        BatchItem(changed, a_task(queue, payload=2)),
        BatchItem(a_key(), a_task(NOWHERE)),
        BatchItem(a_key(), a_task(queue, priority=10)),
    ]

    for first in (True, False):
        result = orbit.submit_tasks(items)
        assert [item.status for item in result.items] == ["ACCEPTED", "ACCEPTED", "REJECTED", "REJECTED", "REJECTED"]
        codes = [item.error.code for item in result.items if item.error is not None]
        assert codes == ["IDEMPOTENCY_CONFLICT", "NOT_FOUND", "INVALID_ARGUMENT"]
        receipts = [item.receipt.deduplicated for item in result.items if item.receipt is not None]
        assert receipts == [not first, True]


def test_a_task_is_scheduled_until_it_is_due_and_a_time_in_the_past_means_now(orbit: OrbitClient, queue: str) -> None:
    later = orbit.submit_task(a_key(), a_task(queue, delay_ms=60_000)).task
    past = orbit.submit_task(a_key(), a_task(queue, available_at=datetime(2020, 1, 1, tzinfo=UTC))).task

    assert (later.state, past.state) == (TaskState.SCHEDULED, TaskState.READY)
    assert past.available_at.year > 2020


def test_cancelling_is_guarded_and_repeatable(orbit: OrbitClient, queue: str) -> None:
    accepted = orbit.submit_task(a_key(), a_task(queue))
    with pytest.raises(errors.RevisionConflict) as conflict:
        orbit.cancel_task(accepted.task_id, "7")
    assert conflict.value.detail("current") == "1"

    cancelled = orbit.cancel_task(accepted.task_id, "1", reason="no longer wanted")
    again = orbit.cancel_task(accepted.task_id, "1")

    assert (cancelled.state, cancelled.revision) == (TaskState.CANCELED, "2")
    assert again.state is TaskState.CANCELED
    with pytest.raises(errors.NotFound):
        orbit.cancel_task(NOWHERE, "1")


def test_only_an_unknown_task_is_reconciled(orbit: OrbitClient, queue: str) -> None:
    accepted = orbit.submit_task(a_key(), a_task(queue))
    with pytest.raises(errors.FailedPrecondition):
        orbit.reconcile_task(accepted.task_id, "1", "RETRY", "because")


def test_a_task_is_replayed_once(orbit: OrbitClient, queue: str) -> None:
    accepted = orbit.submit_task(a_key(), a_task(queue, priority=4))
    with pytest.raises(errors.FailedPrecondition):
        orbit.replay_task(a_key(), accepted.task_id)
    orbit.cancel_task(accepted.task_id, "1")

    key = a_key()
    new = orbit.replay_task(key, accepted.task_id)
    again = orbit.replay_task(key, accepted.task_id)

    assert (new.task.replayed_from, new.task.priority, new.task.state) == (accepted.task_id, 4, TaskState.READY)
    assert (again.task_id, again.deduplicated) == (new.task_id, True)
    assert orbit.get_task(accepted.task_id).replayed_as == new.task_id
    with pytest.raises(errors.AlreadyExists) as exists:
        orbit.replay_task(a_key(), accepted.task_id)
    assert exists.value.detail("task_id") == new.task_id


def test_lists_are_newest_first_and_filtered(orbit: OrbitClient, queue: str) -> None:
    ids = [orbit.submit_task(a_key(), a_task(queue, priority=number % 2)).task_id for number in range(5)]
    orbit.cancel_task(ids[0], "1")

    assert [task.task_id for task in orbit.list_tasks(queue=queue, page_size=2)] == ids[::-1]
    assert [task.task_id for task in orbit.list_tasks(queue=queue, states=["CANCELED"])] == [ids[0]]
    assert [task.task_id for task in orbit.list_tasks(queue=queue, priority=1)] == [ids[3], ids[1]]
    assert list(orbit.list_tasks(queue=queue, handler="nobody")) == []
    assert list(orbit.list_tasks(queue=queue, dead=True)) == []


def test_events_tell_what_happened(orbit: OrbitClient, queue: str) -> None:
    accepted = orbit.submit_task(a_key(), a_task(queue))
    orbit.cancel_task(accepted.task_id, "1")

    events = [(event.type, event.state, event.revision) for event in orbit.task_events(accepted.task_id)]

    assert events == [("ACCEPTED", "READY", "1"), ("CANCELED", "CANCELED", "2")]


def test_queues_are_made_changed_paused_and_counted(orbit: OrbitClient, queue: str) -> None:
    with pytest.raises(errors.AlreadyExists) as exists:
        orbit.create_queue(queue)
    before = orbit.get_queue(queue)
    assert exists.value.detail("queue_id") == before.queue_id
    orbit.submit_task(a_key(), a_task(queue, priority=2))

    paused = orbit.pause_queue(queue, reason="maintenance")
    orbit.submit_task(a_key(), a_task(queue))
    resumed = orbit.resume_queue(queue)
    changed = orbit.update_queue(queue, resumed.revision, max_unfinished=9)
    lifted = orbit.update_queue(queue, changed.revision, max_unfinished=None)
    stats = orbit.queue_stats(queue)

    assert (paused.paused, paused.pause_reason, resumed.paused) == (True, "maintenance", False)
    assert (changed.max_unfinished, lifted.max_unfinished) == (9, None)
    with pytest.raises(errors.RevisionConflict):
        orbit.update_queue(queue, before.revision if before.revision != lifted.revision else "99", max_unfinished=1)
    assert stats.counts == {state: 2 if state is TaskState.READY else 0 for state in TaskState}
    assert dict(stats.backlog_by_priority) == {2: 1, 0: 1}
    left_out = stats.counts.keys() - orbit.queue_stats(queue, states=["FAILED"]).counts.keys()
    assert left_out == {TaskState.SUCCEEDED, TaskState.CANCELED, TaskState.EXPIRED}
    assert queue in [found.name for found in orbit.list_queues()]
