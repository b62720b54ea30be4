"""`enqueue_many` of Django tasks and App tasks, with and without the outbox."""

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from asgiref.sync import async_to_sync
from django.db import connection, transaction
from django.tasks.signals import task_enqueued
from django.test import override_settings
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from orbit_sdk import App, Config, Debounce, InvalidRequest, OrbitError, QueueFull
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import OutboxConflict
from orbit_sdk.contrib.django.relay import Relay
from orbit_sdk.contrib.django.results import building
from orbit_sdk.encoding import typed_writing
from orbit_sdk.testing import InMemoryOrbit
from tests.support.sdk.backend import fresh_tasks, settings_of
from tests.support.sdk.backend import orbit as orbit

pytestmark = [pytest.mark.database, pytest.mark.django_db]


@dataclass
class Kind:
    """`make(**options)` gives a task that takes `a` and `b`, and `one(task, *args)` enqueues a single call."""

    make: Callable[..., Any]
    one: Callable[..., Any]


@pytest.fixture(params=["django outbox", "django direct", "app outbox", "app direct"])
def kind(request: pytest.FixtureRequest, orbit: InMemoryOrbit) -> Iterator[Kind]:
    if request.param.startswith("app"):
        app = App(Config(outbox=request.param.endswith("outbox"), submit_seconds=0))
        yield Kind(lambda **options: app.task(name="add", **options)(lambda a, b=0: a), lambda t, *a: t.delay(*a))
        return
    with override_settings(TASKS=settings_of(**({"SUBMIT_SECONDS": 0} if request.param.endswith("direct") else {}))):
        yield Kind(fresh_tasks().add.using, lambda task, *args: task.enqueue(*args))


def delivered(orbit: InMemoryOrbit) -> int:
    while Relay(orbit).run_once().sent:
        pass
    return len(list(orbit.list_tasks()))


@pytest.mark.smoke
def test_each_call_becomes_a_task_and_results_keep_the_order(orbit: InMemoryOrbit, kind: Kind) -> None:
    task = kind.make(resource_key=lambda a, b: f"account-{a}")

    results = async_to_sync(task.aenqueue_many)(((number,), {"b": "é%s"}) for number in range(40))

    assert delivered(orbit) == 40
    found = [orbit.get_task(result.id) for result in results]
    assert [(one.payload["args"], one.resource_key) for one in found] == [([n], f"account-{n}") for n in range(40)]
    assert found[0].payload["kwargs"] == {"b": "é%s"}
    assert task.enqueue_many([]) == []


def test_a_repeated_key_is_the_same_task_as_with_a_single_call(orbit: InMemoryOrbit, kind: Kind) -> None:
    task = kind.make(key=lambda a, b=0: f"k{a}", retry=2)
    single = kind.one(task, 1)

    results = task.enqueue_many([([number], {}) for number in (2, 1, 2, 3)])

    assert (results[1].id, results[2].id, kind.one(task, 3).id) == (single.id, results[0].id, results[3].id)
    assert delivered(orbit) == 3


@pytest.mark.parametrize("bad", [((object(),), {}), (("x" * 300_000,), {}), ((1,), {"b": 5}), (1, 2), "ab", ((7,),)])
def test_a_bad_call_is_named_and_nothing_is_enqueued(orbit: InMemoryOrbit, kind: Kind, bad: Any) -> None:
    task = kind.make(key=lambda a, b=0: f"k{str(a)[:1].isdigit() and a}")

    with pytest.raises((TypeError, InvalidRequest, OutboxConflict), match=r"calls\[2\]"):
        task.enqueue_many([((1,), {}), ((2,), {}), bad])

    assert delivered(orbit) == 0


def test_a_conflict_with_an_earlier_key_is_named(kind: Kind) -> None:
    task = kind.make(key=lambda a, b=0: f"k{a}")
    kind.one(task, 1, 5)

    with pytest.raises(OrbitError, match=r"calls\[1\]"):
        task.enqueue_many([((2,), {}), ((1,), {})])


def test_ten_thousand_calls_take_few_statements_and_roll_back(orbit: InMemoryOrbit) -> None:
    add = fresh_tasks().add

    with transaction.atomic():
        with CaptureQueriesContext(connection) as statements:
            results = add.enqueue_many([((number,), {}) for number in range(10_000)])
        assert OutboxEntry.objects.count() == len({result.id for result in results}) == 10_000
        assert add.get_result(results[-1].id).args == [9_999]
        transaction.set_rollback(True)

    assert len(statements) <= 20
    assert not OutboxEntry.objects.exists()


def test_task_enqueued_is_sent_for_each_result(orbit: InMemoryOrbit) -> None:
    seen = []

    def receiver(task_result: Any, **_: Any) -> None:
        seen.append(task_result.id)

    task_enqueued.connect(receiver)  # a weak reference
    results = fresh_tasks().add.enqueue_many([((1,), {}), ((2,), {})])
    task_enqueued.disconnect(receiver)

    assert seen == [result.id for result in results]


def test_the_outbox_delivers_everything_to_a_queue_that_is_often_full(orbit: InMemoryOrbit) -> None:
    orbit.create_queue("default", max_unfinished=20)
    results = fresh_tasks().add.enqueue_many([((number,), {}) for number in range(70)])

    for _ in range(4):
        OutboxEntry.objects.update(next_attempt_at=timezone.now())
        orbit.run_pending()

    assert [orbit.get_task(result.id).result for result in results] == list(range(70))


def test_a_direct_submission_waits_for_room_and_then_names_the_call(
    orbit: InMemoryOrbit, monkeypatch: pytest.MonkeyPatch
) -> None:
    orbit.create_queue("default", max_unfinished=20)
    patient, impatient = App(), App(Config(submit_seconds=0))
    clock = SimpleNamespace(monotonic=time.monotonic, sleep=lambda _: orbit.run_pending(patient))
    monkeypatch.setattr("orbit_sdk.tasks.calls.time", clock)
    calls = [((number,), {}) for number in range(50)]

    handles = patient.task(name="echo")(lambda a: a).enqueue_many(calls)
    orbit.run_pending(patient)

    assert [handle.get(0) for handle in handles] == list(range(50))
    with pytest.raises(QueueFull, match=r"calls\[20\]"):
        impatient.task(name="echo")(lambda a: a).enqueue_many(calls)


def test_direct_calls_with_one_debounce_key_share_requests_and_the_last_one_runs(
    orbit: InMemoryOrbit, monkeypatch: pytest.MonkeyPatch
) -> None:
    task = App().task(name="echo", debounce=Debounce("same", wait=60))(lambda a: a)
    submit_tasks = Mock(wraps=orbit.submit_tasks)
    monkeypatch.setattr(orbit, "submit_tasks", submit_tasks)

    handles = task.enqueue_many([((number,), {}) for number in range(70)])

    assert 0 < submit_tasks.call_count <= 3
    successors = [orbit.get_task(handle.id).superseded_by for handle in handles]
    assert successors == [*(handle.id for handle in handles[1:]), None]


def test_a_large_json_argument_is_not_searched_for_types_and_its_entry_is_decoded_once(
    orbit: InMemoryOrbit, monkeypatch: pytest.MonkeyPatch
) -> None:
    search, decode = Mock(wraps=typed_writing._other_than_json), Mock(wraps=building.decode)
    monkeypatch.setattr(typed_writing, "_other_than_json", search)
    monkeypatch.setattr(building, "decode", decode)
    add, rows = fresh_tasks().add, [{"a": number} for number in range(1000)]

    assert add.get_result(add.enqueue(rows).id).args == [rows]

    assert search.call_count == 0
    assert decode.call_count <= 1
