"""Which calls the outbox takes for the same content when a key is repeated."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

import pytest
from django.test import override_settings

from orbit_sdk import App, Config, RetryMode, RetryPolicy
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.relay import Relay
from orbit_sdk.testing import InMemoryOrbit, orbit_in_memory
from tests.sdk.fake_api import a_task
from tests.support.sdk.backend import fresh_tasks, settings_of

pytestmark = [pytest.mark.database, pytest.mark.django_db]
Enqueue = Callable[..., Any]


@pytest.fixture(autouse=True)
def orbit() -> Iterator[InMemoryOrbit]:
    with orbit_in_memory() as orbit, override_settings(TASKS=settings_of()):
        yield orbit


@pytest.fixture(params=["django single", "django many", "app single", "app many"])
def enqueue(request: pytest.FixtureRequest) -> Enqueue:
    """Enqueues a call with the keyword arguments `a` and `b`, always under the key "k"."""
    if request.param.startswith("app"):
        task = App(Config(outbox=True)).task(name="add", key=lambda a, b: "k")(lambda a, b: a)
        single: Enqueue = task.delay
    else:
        task = fresh_tasks().add.using(key="k")
        single = task.enqueue
    return single if request.param.endswith("single") else lambda **kwargs: task.enqueue_many([((), kwargs)])[0]


def test_the_order_of_keys_is_no_conflict_and_the_first_order_is_sent(orbit: InMemoryOrbit, enqueue: Enqueue) -> None:
    first = enqueue(b=[{"y": 1, "x": 2}], a=1)

    second = enqueue(a=1, b=[{"x": 2, "y": 1}])

    assert second.id == first.id
    assert Relay(orbit).run_once().sent == 1
    kwargs = orbit.get_task(first.id).payload["kwargs"]
    assert (list(kwargs), list(kwargs["b"][0])) == (["b", "a"], ["y", "x"])


@pytest.mark.parametrize("other", [[1.0, 2], ["1", 2], [True, 2], [2, 1]])
def test_numbers_and_lists_are_compared_as_written(enqueue: Enqueue, other: list[Any]) -> None:
    enqueue(a=1, b=[1, 2])

    with pytest.raises(outbox.OutboxConflict, match=r"different content: payload$"):
        enqueue(b=other, a=1)


def test_every_digit_of_a_number_is_content() -> None:
    outbox.add("k", a_task(payload=Decimal("1.10")))

    with pytest.raises(outbox.OutboxConflict):
        outbox.add("k", a_task(payload=Decimal("1.1")))


def test_the_order_of_keys_is_no_conflict_within_one_batch() -> None:
    first, second = fresh_tasks().add.using(key="k").enqueue_many([((), {"a": 1, "b": 2}), ((), {"b": 2, "a": 1})])

    assert (second.id, OutboxEntry.objects.count()) == (first.id, 1)


@pytest.mark.parametrize("enqueue", ["django single", "django many"], indirect=True)
def test_the_order_of_keys_is_no_conflict_with_another_form_of_the_call(enqueue: Enqueue) -> None:
    first = enqueue(a=1, b=2)
    without_id = outbox.decode_request(OutboxEntry.objects.get().request)
    del without_id.payload["id"]
    OutboxEntry.objects.update(request=outbox.encode_request(without_id))

    assert enqueue(b=2, a=1).id == first.id


def test_a_damaged_entry_is_a_conflict(enqueue: Enqueue) -> None:
    enqueue(a=1, b=2)
    OutboxEntry.objects.update(request="{")

    with pytest.raises(outbox.OutboxConflict):
        enqueue(a=1, b=2)


@pytest.mark.parametrize(
    ("omitted", "explicit"),
    [
        ({}, {"delay_ms": 0}),
        ({}, {"priority": 0}),
        ({}, {"retry": RetryPolicy.never()}),
        ({}, {"retry": RetryPolicy(RetryMode.NEVER, max_attempts=1)}),
        (
            {"retry": RetryPolicy.safe()},
            {"retry": RetryPolicy.safe(3, initial_backoff_ms=1000, max_backoff_ms=60_000, multiplier=2)},
        ),
        (
            {"retry": RetryPolicy.safe(initial_backoff_ms=90_000)},
            {"retry": RetryPolicy.safe(initial_backoff_ms=90_000, max_backoff_ms=90_000)},
        ),
    ],
)
def test_an_omitted_option_equals_its_default(omitted: dict[str, Any], explicit: dict[str, Any]) -> None:
    first, second = outbox.add("a", a_task(**omitted)), outbox.add("b", a_task(**explicit))

    assert outbox.add("a", a_task(**explicit)) == first
    assert outbox.add("b", a_task(**omitted)) == second


AT = datetime(2030, 1, 1, tzinfo=UTC)
CHILD = {"parent_task_id": "a" * 32, "parent_fencing_token": "1"}


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ({}, {"delay_ms": 1}),
        ({}, {"priority": 1}),
        ({}, {"retry": RetryPolicy.safe(1)}),
        ({"retry": RetryPolicy.safe()}, {"retry": RetryPolicy.safe(4)}),
        (CHILD, {**CHILD, "priority": 0}),
        # Orbit refuses the first of each of these, so its entry cannot stand for the second.
        ({"available_at": AT, "delay_ms": 0}, {"available_at": AT}),
        ({"retry": RetryPolicy(RetryMode.NEVER, multiplier=1)}, {}),
        ({"delay_ms": 0.0}, {}),
    ],
)
def test_an_option_that_is_not_the_default_is_content(first: dict[str, Any], second: dict[str, Any]) -> None:
    outbox.add("k", a_task(**first))

    with pytest.raises(outbox.OutboxConflict):
        outbox.add("k", a_task(**second))


@pytest.mark.parametrize("tasks", [settings_of(POLICY="STRICT"), {}], ids=["strict", "unknown"])
def test_an_omitted_priority_differs_from_0_unless_the_policy_is_aged(tasks: dict[str, Any]) -> None:
    with override_settings(TASKS=tasks):
        outbox.add("k", a_task())

        with pytest.raises(outbox.OutboxConflict):
            outbox.add("k", a_task(priority=0))


def test_a_repeated_call_may_spell_out_a_default(enqueue: Enqueue) -> None:
    first = enqueue(a=1, b=2)
    stored = outbox.decode_request(OutboxEntry.objects.get().request)
    OutboxEntry.objects.update(request=outbox.encode_request(replace(stored, delay_ms=0)))

    assert enqueue(a=1, b=2).id == first.id


@pytest.mark.smoke
def test_options_from_before_a_deploy_are_no_conflict_unless_orbit_refused_them(enqueue: Enqueue) -> None:
    first = enqueue(a=1, b=2)
    stored = outbox.decode_request(OutboxEntry.objects.get().request)
    OutboxEntry.objects.update(request=outbox.encode_request(replace(stored, retry=RetryPolicy.safe(7))))

    assert enqueue(a=1, b=2).id == first.id

    OutboxEntry.objects.update(state="REFUSED", error_code="INVALID_ARGUMENT")
    with pytest.raises(outbox.OutboxConflict):
        enqueue(a=1, b=2)
