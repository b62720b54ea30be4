"""What an `on_commit` callback writes to the outbox commits with the work, and is due after the earlier callbacks."""

from functools import partial

import pytest
from django.db import OperationalError, connection, transaction
from django.utils import timezone

from orbit_sdk import App, Config, Debounce, chain
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry
from orbit_sdk.testing import orbit_in_memory
from tests.sdk.contrib.django.worker.atomic.test_boundaries import as_step, as_task, outbox_rows, write
from tests.support.sdk.backend import settings_of
from tests.support.waiting import eventually

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.each_engine]


@pytest.fixture(autouse=True)
def orbit(settings, monkeypatch):
    monkeypatch.setattr(OrbitBackend, "known_tasks", {})
    settings.TASKS = settings_of()
    with orbit_in_memory() as orbit:
        yield orbit


def commit(*callbacks, run=as_task):
    assert run(lambda: [transaction.on_commit(callback) for callback in callbacks]).outcome == "SUCCEEDED"


def held():
    return sum(one.objects.filter(next_attempt_at__gt=timezone.now()).count() for one in (OutboxEntry, OutboxCommand))


@pytest.mark.parametrize("run", [as_task, as_step])
def test_each_call_is_due_at_its_turn_even_after_an_error(run):
    send, app_task, seen = task(write), App(Config(outbox=True)).task(write), []
    result = send.enqueue()
    calls = [
        send.enqueue,
        partial(send.enqueue, "a"),
        send.using(key="own").enqueue,
        partial(send.enqueue_many, [(["a"], {})]),
        lambda: app_task.delay("a"),
        chain(app_task.si(), app_task.si()).delay,
        partial(result.signal, "paid"),
        result.cancel,
    ]

    def upload():
        seen.append((outbox_rows(), held()))
        raise OSError

    commit(*(callback for call in calls for callback in (call, upload)), run=run)

    assert seen == [(9, count) for count in (7, 6, 5, 4, 3, 2, 1, 0)]


def test_an_entry_that_had_the_key_before_is_not_held():
    send, seen = task(write).using(key="taken"), []
    send.enqueue()

    commit(lambda: seen.append(held()), send.enqueue)

    assert seen == [0]


def test_a_call_joins_its_burst_and_starts_its_waits_at_its_turn():
    send, seen = task(debounce=Debounce("all", 5))(write), {}

    commit(lambda: seen.update(at=timezone.now()), send.enqueue)
    send.enqueue()

    released, plain = OutboxEntry.objects.order_by("id")
    assert released.burst == plain.burst is not None
    assert seen["at"] <= released.created_at == released.next_attempt_at <= plain.created_at


def test_a_slow_callback_extends_the_hold(monkeypatch):
    monkeypatch.setattr("orbit_sdk.contrib.django.worker.atomic.postponed_rows.RENEW_SECONDS", 0.05)
    extended = []

    def upload():
        later = OutboxEntry.objects.filter(next_attempt_at__gt=OutboxEntry.objects.get().next_attempt_at)
        extended.append(eventually(later.exists))

    commit(upload, task(write).enqueue)

    assert (extended, held()) == ([True], 0)


def test_an_outage_after_the_commit_only_delays_the_call(caplog):
    outages = []

    def fail_in_outage(execute, *arguments):
        if outages:
            raise outages[0]
        return execute(*arguments)

    with connection.execute_wrapper(fail_in_outage):
        commit(partial(outages.append, OperationalError("gone")), task(write).enqueue)

    assert held() == 1
    assert "will be sent within" in caplog.text
