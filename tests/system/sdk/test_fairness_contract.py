"""Fairness keys and debounce give the same answers on a real node and in the in-memory Orbit."""

import secrets
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import pytest

from orbit_sdk import BatchItem, Context, Debounce, OrbitClient, StartRate, SubmitTask, Task, TaskState, Worker, errors
from orbit_sdk.testing import InMemoryOrbit
from tests.support.in_turn import in_turn
from tests.support.waiting import eventually

HOUR = 3600


@pytest.fixture
def orbit(either_orbit: OrbitClient) -> OrbitClient:
    return either_orbit


def a_key() -> str:
    return secrets.token_hex(8)


def submit(orbit: OrbitClient, queue: str, payload: Any = None, *, handler: str = "note", **fields: Any) -> str:
    return orbit.submit_task(a_key(), SubmitTask(queue, handler, payload, **fields)).task_id


def submit_for(orbit: OrbitClient, queue: str, keys: str) -> list[str]:
    """One task for each character, which is its payload and its fairness key. "-" is a task without a key."""
    return [submit(orbit, queue, key, fairness_key=None if key == "-" else key) for key in keys]


class OneSlot:
    """A worker that runs one task at a time, and notes the payloads in `started`."""

    def __init__(self, orbit: OrbitClient, queue: str) -> None:
        self.orbit, self.started = orbit, ""
        queues = [orbit.credentials.queue_id(queue)]
        self.worker = Worker.from_credentials(orbit.credentials, queues=queues, concurrency=1, prefetch=1)
        self.worker.handler("note")(self.note)
        self.is_working = isinstance(orbit, InMemoryOrbit)

    def note(self, ctx: Context, payload: str) -> None:
        self.started += payload

    def finish(self, *task_ids: str) -> None:
        if isinstance(self.orbit, InMemoryOrbit):
            self.orbit.run_pending(self.worker)
        elif not self.is_working:
            self.is_working = True
            self.worker.start()
        eventually(lambda: all(self.orbit.get_task(one).state is TaskState.SUCCEEDED for one in task_ids))


@pytest.fixture
def slot(orbit: OrbitClient, queue: str) -> Iterator[OneSlot]:
    slot = OneSlot(orbit, queue)
    yield slot
    slot.worker.close()


def refused_field(call: Any, *args: Any, **kwargs: Any) -> str:
    with pytest.raises(errors.InvalidArgument) as refusal:
        call(*args, **kwargs)
    return refusal.value.detail("field")


def test_the_key_is_shown_and_kept_by_a_replay(orbit: OrbitClient, queue: str) -> None:
    task_id = submit(orbit, queue, fairness_key="Zoë 1")
    assert orbit.cancel_task(task_id, "1").fairness_key == "Zoë 1"
    assert orbit.replay_task(a_key(), task_id).task.fairness_key == "Zoë 1"


def test_the_key_filters_lists_and_cancellations_exactly(orbit: OrbitClient, queue: str) -> None:
    lower, _, _ = submit_for(orbit, queue, "aA-")

    assert [task.task_id for task in orbit.list_tasks(queue=queue, fairness_key="a")] == [lower]
    assert list(orbit.list_tasks(queue=queue, fairness_key="None")) == []
    result = orbit.cancel_tasks(queue=queue, fairness_key="a")
    assert (result.matched, result.canceled, result.skipped, result.refused) == (1, 1, 0, ())


@in_turn("key", ["", " a", "a\n", "a" * 129])
def test_an_invalid_key_is_refused(orbit: OrbitClient, queue: str, key: str) -> None:
    assert refused_field(submit, orbit, queue, fairness_key=key) == "fairness_key"
    assert refused_field(orbit.cancel_tasks, queue=queue, fairness_key=key) == "fairness_key"
    assert refused_field(orbit.set_queue_key, queue, key, paused=True) == "key"


@in_turn("changes", [{"fairness_key": "a"}, {"debounce": Debounce("a", HOUR)}])
def test_the_options_are_part_of_the_content(orbit: OrbitClient, queue: str, changes: Any) -> None:
    key = a_key()
    orbit.submit_task(key, SubmitTask(queue, "note", None))
    with pytest.raises(errors.IdempotencyConflict):
        orbit.submit_task(key, SubmitTask(queue, "note", None, **changes))


def test_a_child_inherits_the_key_unless_it_has_its_own(orbit: OrbitClient, queue: str, slot: OneSlot) -> None:
    @slot.worker.handler("parent")
    def parent(ctx: Context, payload: None) -> None:
        ctx.publish("child", None)
        ctx.publish("child", None, fairness_key="b")

    parent_id = submit(orbit, queue, handler="parent", fairness_key="a")
    slot.finish(parent_id)
    own, inherits = orbit.list_tasks(parent_task_id=parent_id)
    orbit.cancel_task(inherits.task_id, inherits.revision)

    assert (inherits.fairness_key, own.fairness_key) == ("a", "b")
    assert orbit.replay_task(a_key(), inherits.task_id).task.fairness_key == "a"


def test_keys_and_tasks_without_a_key_take_turns(orbit: OrbitClient, queue: str, slot: OneSlot) -> None:
    slot.finish(*submit_for(orbit, queue, "aaaabb---"))
    assert slot.started == "-ab-ab-aa"


def test_the_order_is_the_same_after_a_weight_is_raised(orbit: OrbitClient, queue: str, slot: OneSlot) -> None:
    task_ids = submit_for(orbit, queue, "aa--bbbb")
    orbit.set_queue_key(queue, "b", weight=2)
    slot.finish(*task_ids)
    assert slot.started == "b-abb-ab"


def test_starts_follow_the_weights(orbit: OrbitClient, queue: str, slot: OneSlot) -> None:
    orbit.set_queue_key(queue, "b", weight=3)
    slot.finish(*submit_for(orbit, queue, "aaaa" + "b" * 9))
    assert [slot.started[first : first + 4].count("b") for first in (0, 4, 8)] == [3, 3, 3]


def test_priority_orders_the_tasks_within_a_key(orbit: OrbitClient, queue: str, slot: OneSlot) -> None:
    tasks = (("1", "a", 0), ("2", "b", 5), ("3", "b", 9))
    slot.finish(*(submit(orbit, queue, name, fairness_key=key, priority=priority) for name, key, priority in tasks))
    assert slot.started == "132"


@in_turn(("settings", "reason"), [({"paused": True}, "KEY_PAUSED"), ({"max_running": 0}, "KEY_LIMIT")])
def test_a_held_key_says_why_and_delays_no_other(
    orbit: OrbitClient, queue: str, slot: OneSlot, settings: Any, reason: str
) -> None:
    orbit.set_queue_key(queue, "a", **settings)
    held, other = submit_for(orbit, queue, "ab")

    slot.finish(other)
    assert orbit.get_task(held).waiting.reason == reason
    orbit.set_queue_key(queue, "a")
    slot.finish(held)


def test_the_queues_start_rate_applies_to_each_key(orbit: OrbitClient, queue: str, slot: OneSlot) -> None:
    orbit.update_queue(queue, orbit.get_queue(queue).revision, key_start_rate=StartRate(1, HOUR * 1000))
    orbit.set_queue_key(queue, "c", start_rate=StartRate(2, HOUR * 1000))
    first, held, *others = submit_for(orbit, queue, "aabcc--")

    slot.finish(first, *others)

    waiting = orbit.get_task(held).waiting
    assert (waiting.reason, sorted(waiting.detail)) == ("KEY_START_RATE", ["fairness_key", "next_at"])


def test_keys_with_settings_or_ready_tasks_are_listed_in_order(orbit: OrbitClient, queue: str) -> None:
    rate = StartRate(5, 1000)
    changed = orbit.set_queue_key(queue, "c", weight=2, max_running=3, start_rate=rate, paused=True)
    orbit.set_queue_key(queue, "reset", weight=2)
    reset = orbit.set_queue_key(queue, "reset")
    submit_for(orbit, queue, "bbB-")
    submit(orbit, queue, fairness_key="later", delay_ms=HOUR * 1000)

    upper, lower, listed = orbit.list_queue_keys(queue, page_size=2)

    assert [(key.key, key.ready, key.running) for key in (upper, lower)] == [("B", 1, 0), ("b", 2, 0)]
    assert lower.oldest_waiting_ms >= 0
    assert (changed.weight, changed.max_running, changed.start_rate, changed.paused) == (2, 3, rate, True)
    assert listed.raw == changed.raw
    assert [key.key for key in orbit.list_queue_keys(queue, key="b")] == ["b"]
    assert reset.raw == {
        "key": "reset",
        "weight": 1,
        "max_running": None,
        "start_rate": None,
        "paused": False,
        "ready": 0,
        "running": 0,
        "oldest_waiting_ms": None,
    }


@in_turn(
    ("settings", "field"),
    [
        ({"weight": 0}, "weight"),
        ({"weight": 101}, "weight"),
        ({"weight": True}, "weight"),
        ({"paused": 1}, "paused"),
        ({"max_running": -1}, "max_running"),
        ({"start_rate": StartRate(0, 1000)}, "start_rate.starts"),
        ({"start_rate": StartRate(1, 0)}, "start_rate.per_ms"),
    ],
)
def test_invalid_settings_of_a_key_change_nothing(orbit: OrbitClient, queue: str, settings: Any, field: str) -> None:
    assert refused_field(orbit.set_queue_key, queue, "a", **settings) == field
    assert list(orbit.list_queue_keys(queue)) == []


def test_a_queues_key_limits_are_checked_shown_and_removed(orbit: OrbitClient) -> None:
    made = orbit.create_queue(a_key(), key_max_running=2, key_start_rate=StartRate(5, 1000))
    change = made.queue_id, made.revision

    assert refused_field(orbit.create_queue, a_key(), key_max_running=-1) == "key_max_running"
    assert refused_field(orbit.update_queue, *change, key_start_rate=StartRate(0, 1)) == "key_start_rate.starts"
    assert (made.key_max_running, made.key_start_rate) == (2, StartRate(5, 1000))
    lifted = orbit.update_queue(*change, key_max_running=None, key_start_rate=None)
    assert (lifted.key_max_running, lifted.key_start_rate) == (None, None)


def debounced(orbit: OrbitClient, queue: str, key: str = "a", **fields: Any) -> Task:
    return orbit.get_task(submit(orbit, queue, debounce=Debounce(key, HOUR), **fields))


def test_debounce_replaces_the_task_of_the_same_handler_and_key(orbit: OrbitClient, queue: str) -> None:
    first, *others = debounced(orbit, queue), debounced(orbit, queue, "A"), debounced(orbit, queue, handler="other")

    last = debounced(orbit, queue, handler_version="v2")

    replaced = orbit.get_task(first.task_id)
    assert (replaced.state, replaced.superseded_by) == (TaskState.CANCELED, last.task_id)
    _, event = orbit.task_events(first.task_id)
    assert (event.type, event.data) == ("CANCELED", {"superseded_by": last.task_id})
    assert last.available_at - last.created_at == timedelta(hours=1)
    assert {orbit.get_task(task.task_id).state for task in (*others, last)} == {TaskState.SCHEDULED}
    assert list(orbit.list_tasks(queue=queue, dead=True)) == []


def test_max_wait_counts_from_the_first_task_of_a_burst(orbit: OrbitClient, queue: str) -> None:
    first, _, last = (orbit.get_task(submit(orbit, queue, debounce=Debounce("a", HOUR, HOUR))) for _ in range(3))
    assert last.available_at == first.created_at + timedelta(hours=1)


def test_an_overdue_burst_keeps_its_place(orbit: OrbitClient, queue: str) -> None:
    debounce = Debounce("a", 0.001, 0.001)
    first = submit(orbit, queue, debounce=debounce)
    eventually(lambda: orbit.get_task(first).state is TaskState.READY)

    last = orbit.get_task(submit(orbit, queue, debounce=debounce))

    assert (last.state, last.available_at) == (TaskState.READY, orbit.get_task(first).available_at)


def test_a_burst_fits_in_a_full_queue_and_a_repeated_submit_replaces_nothing(orbit: OrbitClient) -> None:
    queue = orbit.create_queue(a_key(), max_unfinished=1).name
    items = [BatchItem(a_key(), SubmitTask(queue, "note", n, debounce=Debounce("a", HOUR))) for n in range(3)]
    task_ids = [item.receipt.task_id for item in orbit.submit_tasks(items).items]

    again = orbit.submit_task(items[0].key, items[0].task)

    assert (again.task_id, again.deduplicated) == (task_ids[0], True)
    assert [orbit.get_task(task_id).superseded_by for task_id in task_ids] == [*task_ids[1:], None]
    with pytest.raises(errors.QueueFull):
        debounced(orbit, queue, "b")


def test_a_replay_is_not_debounced(orbit: OrbitClient, queue: str) -> None:
    first = debounced(orbit, queue)
    orbit.cancel_task(first.task_id, first.revision)

    assert orbit.replay_task(a_key(), first.task_id).task.state is TaskState.READY


def test_a_replay_does_not_overwrite_a_later_call(orbit: OrbitClient, queue: str) -> None:
    first = debounced(orbit, queue)
    orbit.cancel_task(first.task_id, first.revision)
    waiting = debounced(orbit, queue)

    with pytest.raises(errors.FailedPrecondition, match="not the latest call"):
        orbit.replay_task(a_key(), first.task_id)

    assert orbit.get_task(waiting.task_id).state is TaskState.SCHEDULED


def test_a_task_that_expires_before_its_debounce_ends_replaces_nothing(orbit: OrbitClient, queue: str) -> None:
    first = debounced(orbit, queue)
    assert refused_field(debounced, orbit, queue, expires_in_ms=1000) == "expires_in_ms"
    assert orbit.get_task(first.task_id).state is TaskState.SCHEDULED


def test_changing_one_setting_of_a_key_keeps_the_others(orbit: OrbitClient, queue: str) -> None:
    rate = StartRate(2, 1000)
    orbit.set_queue_key(queue, "a", max_running=3, start_rate=rate, paused=True)

    weighted = orbit.set_queue_key(queue, "a", weight=2)
    resumed = orbit.set_queue_key(queue, "a", max_running=None, paused=False)

    assert (weighted.weight, weighted.max_running, weighted.start_rate, weighted.paused) == (2, 3, rate, True)
    assert (resumed.weight, resumed.max_running, resumed.start_rate, resumed.paused) == (2, None, rate, False)


def test_pausing_a_queue_again_keeps_the_reason(orbit: OrbitClient, queue: str) -> None:
    orbit.pause_queue(queue, reason="incident")
    assert orbit.pause_queue(queue).pause_reason == "incident"
