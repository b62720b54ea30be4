"""UUIDs, times, Decimals, enums and dataclasses keep their types as arguments and results."""

from __future__ import annotations

import sys
import uuid
from collections import UserList
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import TYPE_CHECKING

import pytest
from django.db.models import TextChoices
from django.utils.translation import gettext_lazy

from orbit_sdk import App, Config, Done, InvalidRequest, SubmitTask, Unknown, chain, chord
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.testing import orbit_in_memory
from tests.support.sdk.backend import settings_of

if TYPE_CHECKING:
    from uuid import UUID

pytestmark = pytest.mark.django_db


class Speed(Enum):
    FAST = 1


class Color(TextChoices):
    RED = "red"


@dataclass
class Order:
    id: str | UUID
    times: list[datetime | date | time | timedelta]
    prices: dict[Speed, tuple[Decimal, Color]]
    parent: Order | None = None


ID, DAY = uuid.UUID(int=2**127 + 12345), date(2030, 1, 2)
TIMES = [datetime(2030, 1, 2, tzinfo=UTC), DAY, time(3, 4), timedelta(0), timedelta(days=-2, microseconds=10)]
ORDER = Order(ID, TIMES, {Speed.FAST: (Decimal("1.10"), Color.RED)}, Order("first", [], {}))
SEEN = []


def echo(order: Order) -> Order:
    SEEN.append(order)
    return order


def describe(key: UUID, *days: date, speed: Speed = Speed.FAST, color: Color | None = None, other=None):
    return repr((key, days, color, other))


def same_key(key: UUID) -> UUID:
    return key


def double(amount: Decimal) -> Decimal:
    return amount * 2


def undeclared(key: UUID):
    return key


def lose(order: Order) -> Order:
    raise Unknown(f"{order.id.hex} {order.times[0]} {order.times[1]!r}")


def follow(order: Order, outcome):
    SEEN.append(order)


def parent(context) -> list[Order]:
    return context.gather([context.child(SEEN[0], [ORDER])])


@contextmanager
def watch(context):
    SEEN.extend(context.args)
    yield


@pytest.fixture(autouse=True)
def orbit(settings):
    known = OrbitBackend.known_tasks.copy()
    OrbitBackend.known_tasks.clear()
    SEEN.clear()
    settings.TASKS = settings_of()
    with orbit_in_memory() as orbit:
        yield orbit
    OrbitBackend.known_tasks.clear()
    OrbitBackend.known_tasks.update(known)


@pytest.fixture(params=["django", "app"])
def define(request, monkeypatch):
    if request.param == "django":
        return task
    task(double)
    app = App(Config(outbox=True))
    monkeypatch.setattr(sys.modules[__name__], "project_app", app, raising=False)
    return app.task


def send(defined, *args, **kwargs):
    return (getattr(defined, "enqueue", None) or defined.delay)(*args, **kwargs)


def value_of(orbit, result):
    orbit.run_pending()
    if hasattr(result, "get"):
        return result.get(0)
    result.refresh()
    return result.return_value


@pytest.mark.smoke
@pytest.mark.parametrize("options", [{}, {"atomic": True}, {"resource_key": lambda order: order.id.hex}])
def test_arguments_and_results_keep_their_types(orbit, define, options):
    defined = define(**options)(echo)
    results = [send(defined, ORDER), *defined.enqueue_many([((), {"order": ORDER})])]

    assert repr([value_of(orbit, one) for one in results]) == repr(SEEN) == repr([ORDER] * 2)


def test_arguments_are_stored_as_plain_json(orbit, define):
    result = send(define(describe), ID, DAY, color=Color.RED, other=[gettext_lazy("unheard of")])

    assert value_of(orbit, result) == describe(ID, DAY, color=Color.RED, other=["unheard of"])
    payload = orbit.get_task(result.id).payload
    assert (payload["args"], payload["typed"]) == ([str(ID), "2030-01-02"], [0, 1])


def test_a_string_stays_a_string(orbit, define):
    result = send(define(same_key), str(ID))

    assert value_of(orbit, result) == orbit.get_task(result.id).result == str(ID)
    assert "typed" not in orbit.get_task(result.id).payload


def test_a_decimal_keeps_its_digits(orbit):
    assert repr(value_of(orbit, task(double).enqueue(Decimal("1.10")))) == "Decimal('2.20')"


def test_a_refusal_says_what_to_do(define):
    defined = define(describe)
    for value, advice in [([ID], r"`other: list\[UUID\]`"), ({"a": OutboxEntry()}, "primary key")]:
        with pytest.raises((TypeError, InvalidRequest), match=advice):
            send(defined, ID, other=value)
    with pytest.raises((TypeError, InvalidRequest), match="`days: datetime`"):
        send(defined, ID, TIMES[0])
    with pytest.raises((TypeError, InvalidRequest), match=r"`Order\.id: date`"):
        send(define(echo), replace(ORDER, id=DAY))
    assert not OutboxEntry.objects.exists()


def test_an_undeclared_result_fails_the_task(orbit, define):
    result = send(define(undeclared), ID)
    orbit.run_pending()

    assert "`-> UUID`" in orbit.get_task(result.id).error.message


def test_a_stored_argument_that_does_not_fit_fails_the_task(orbit, define):
    define(same_key)
    payload = {"args": ["x"], "kwargs": {}, "typed": [0]}
    accepted = orbit.submit_task("k", SubmitTask("default", f"{__name__}.same_key", payload))
    orbit.run_pending()

    assert orbit.get_task(accepted.task_id).error.code == "INVALID_PAYLOAD"


def test_unique_compares_the_json_and_leaves_out_defaults():
    defined = App().task(unique=True)(describe)

    assert defined.request([ID], {"speed": Speed.FAST}).unique_key == defined.request([str(ID)]).unique_key


def test_reconcile_takes_and_gives_the_types(orbit, define):
    defined = define(reconcile=lambda order: Done(order.parent))(lose)

    assert value_of(orbit, send(defined, ORDER)) == ORDER.parent


def test_sensitive_values_are_masked_and_reach_on_settled(orbit, define):
    result = send(define(sensitive=True, on_settled=define(follow))(lose), ORDER)
    orbit.run_pending()
    row = orbit.get_task(result.id)
    orbit.reconcile_task(row.task_id, row.revision, "SUCCEEDED", "Confirmed.")
    orbit.run_pending()

    assert "*** *** ***" in row.error.message
    assert SEEN == [ORDER]


def test_gather_restores_results(orbit, define):
    SEEN.append(define(echo))

    assert value_of(orbit, send(define(steps=True, takes_context=True)(parent))) == [ORDER]


def test_middleware_sees_the_types(orbit, settings):
    settings.TASKS = settings_of(MIDDLEWARE=[f"{__name__}.watch"])

    assert [value_of(orbit, task(same_key).enqueue(ID))] == SEEN == [ID]


def test_flows_pass_the_types_on(orbit):
    app = App()
    same = app.task(same_key)

    @app.task(name="by_day")
    def by_day(keys: list[UUID], day: date) -> dict[date, list[UUID]]:
        return {day: keys}

    handle = chord([same.s(ID), chain(same.s(key=ID), same.s())], by_day.s(DAY)).delay()
    orbit.run_pending(app)

    assert handle.get(0) == {DAY: [ID, ID]}


def test_the_immediate_backend_keeps_the_types(settings):
    settings.TASKS = {"default": {"BACKEND": "django.tasks.backends.immediate.ImmediateBackend"}}
    SEEN.append(task(echo))

    assert task(echo).enqueue(ORDER).return_value == ORDER
    assert task(steps=True, takes_context=True)(parent).enqueue().return_value == [ORDER]


def test_the_dummy_backend_keeps_the_types(settings, monkeypatch):
    settings.TASKS = {"default": {"BACKEND": "django.tasks.backends.dummy.DummyBackend"}}
    defined = task(echo)
    monkeypatch.setitem(globals(), "echo", defined)  # Django 6.1 copies a task by importing it.

    assert defined.enqueue(ORDER).args == defined.get_backend().results[0].args == [ORDER]


def test_an_atomic_task_returns_its_decimal(orbit):
    assert repr(value_of(orbit, task(atomic=True)(double).enqueue(Decimal("1.10")))) == "Decimal('2.20')"


def test_a_flow_that_is_found_by_its_id_returns_plain_json(orbit):
    app = App()
    same = app.task(same_key)
    handle = chain(same.s(ID), same.s()).delay()
    orbit.run_pending(app)

    assert app.get_result(handle.id).get(0) == str(ID)


def charge() -> Decimal:
    raise Unknown("no answer")


def book_number(outcome, result):
    SEEN.append(result)


def book_decimal(outcome, result: Decimal):
    SEEN.append(result)


@pytest.mark.parametrize(("follower", "expected"), [(book_number, 1.1), (book_decimal, Decimal("1.10"))])
def test_on_settled_receives_a_decimal_result_as_a_number(orbit, follower, expected):
    task(reconcile=lambda: Done(Decimal("1.10")), on_settled=task(follower))(charge).enqueue()
    orbit.run_pending()

    assert repr(SEEN) == repr([expected])


def test_a_dataclass_that_is_a_sequence_arrives_as_a_list(orbit):
    @dataclass
    class Page(UserList):
        data: list[int]

    assert value_of(orbit, task(undeclared).enqueue(Page([1, 2]))) == [1, 2]
