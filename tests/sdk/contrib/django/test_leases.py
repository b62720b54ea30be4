"""Which process holds a shared job, and what a relay does without the lease."""

import secrets
import threading
from contextlib import closing
from datetime import timedelta

import pytest
from django.db import connection, connections
from django.db.models.functions import Now

from orbit_sdk import SubmitTask
from orbit_sdk.contrib.django.leases import Lease, job_name
from orbit_sdk.contrib.django.models import JobLease
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.contrib.django.outbox.relay import turns
from orbit_sdk.contrib.django.outbox.relay.relay import Relay
from orbit_sdk.contrib.django.worker.polling import in_turn
from orbit_sdk.credentials import Credentials
from orbit_sdk.errors import OrbitError
from orbit_sdk.shared.outbox.wakeups import IS_SUPPORTED, Listener
from orbit_sdk.testing import InMemoryOrbit
from orbit_sdk.worker.background import in_background
from tests.support.sdk.backend import aliases
from tests.support.waiting import eventually

pytestmark = [pytest.mark.database, pytest.mark.usefixtures("db")]
needs_wake_ups = pytest.mark.skipif(not IS_SUPPORTED, reason="needs Linux")
TERM = timedelta(hours=1)


def joined(**options):
    lease = Lease(lambda: "relay:", term_seconds=TERM.total_seconds(), **options)
    lease.refresh()
    return lease


def held(*leases):
    for lease in leases:
        lease.refresh(at_once=True)
    return [lease.is_held for lease in leases]


@pytest.mark.smoke
@pytest.mark.parametrize("use_tz", [True, False])
def test_one_process_holds_a_job_until_it_stops(settings, use_tz):
    settings.USE_TZ = use_tz
    first, second, third = joined(), joined(), joined()
    assert held(first, second, third) == [True, False, False]

    first.close()

    assert held(second, third) == [True, False]


@pytest.mark.parametrize("shift", [-2 * TERM, TERM], ids=["expired", "from another clock"])
def test_a_silent_holder_is_replaced_and_cannot_release_its_successor(shift):
    first, second = joined(), joined()
    JobLease.objects.update(renewed_at=Now() + shift)

    assert held(second) == [True]
    first.close()
    assert held(first, second) == [False, True]


@pytest.mark.parametrize("processes", [1, 2])
def test_only_a_holder_with_a_standby_renews(processes):
    holder, *_ = [joined() for _ in range(processes)]
    JobLease.objects.update(renewed_at=Now() - TERM / 2)

    assert held(holder) == [True]
    assert JobLease.objects.filter(renewed_at__gt=Now() - TERM / 4).exists() == (processes == 2)


def test_a_job_that_fails_keeps_running_until_another_process_takes_it():
    def fail():
        raise OrbitError("the node is down")

    first, second = joined(), joined()
    for _ in range(2):
        with pytest.raises(OrbitError):
            in_turn(first, fail)

    assert held(first, second) == [False, True]
    assert held(first) == [False]
    assert in_turn(first, fail) > 0


def test_a_draining_process_gives_up_the_lease():
    draining = threading.Event()
    first, second = joined(is_draining=draining.is_set), joined()
    draining.set()

    assert held(first, second) == [False, True]


def test_a_job_runs_without_the_table(transactional_db, caplog):
    with connection.execute_wrapper(lambda execute, sql, *rest: execute(sql.replace("joblease", "missing"), *rest)):
        lease = joined()
        assert [in_turn(lease, lambda: 42) for _ in range(2)] == [42, 42]

    assert caplog.text.count("its lease is unavailable") == 1


def test_a_job_runs_in_a_project_without_a_database(monkeypatch, django_assert_num_queries):
    monkeypatch.setitem(connections.settings["default"], "ENGINE", "django.db.backends.dummy")

    with django_assert_num_queries(0):
        assert in_turn(joined(), lambda: 42) == 42


def test_other_credentials_or_tasks_make_another_job():
    def name(token, *tasks):
        return job_name("celery", Credentials("http://127.0.0.1", token), tasks)

    assert name("one", "a", "b") == name("one", "b", "a")
    assert len({name("one", "a"), name("one", "a", "b"), name("two", "a")}) == 3


@needs_wake_ups
@pytest.mark.parametrize("is_busy", [False, True])
def test_a_woken_standby_on_another_machine_sends_a_lone_entry(transactional_db, settings, is_busy):
    alias, rounds = secrets.token_hex(8), []
    settings.TASKS = aliases(default={}, **{alias: {"CREDENTIALS_FILE": "unused.json"}})
    JobLease.objects.create(job="relay:", holder="elsewhere:1:a", is_busy=is_busy, renewed_at=Now())

    def run(stopping):
        relay = Relay(InMemoryOrbit(queues=["default"]), backend=alias)
        relay.run(stopping, interval=TERM.total_seconds(), report=rounds.append, _lease=joined())
        connections.close_all()

    with in_background(run):
        eventually(lambda: rounds)
        entries.add("k", SubmitTask("default", "h", None), backend=alias)
        eventually(lambda: any(done.sent for done in rounds))

    assert JobLease.objects.get().holder == "elsewhere:1:a"


@needs_wake_ups
def test_the_relay_that_finds_a_stream_gets_the_lease_and_the_wake_ups(monkeypatch):
    monkeypatch.setattr(turns, "STREAM_SECONDS", TERM.total_seconds())
    address = b"\0" + secrets.token_hex(8).encode()
    sockets, leases = [Listener(address), Listener(address)], [joined(), joined()]
    assert held(*leases) == [True, False]
    assert sockets[0].listen()

    with closing(turns.Turns(leases[0], sockets[0])) as idle, closing(turns.Turns(leases[1], sockets[1])) as busy:
        assert busy.may_send(turns.STREAM_ENTRIES)
        assert not idle.may_send(turns.STREAM_ENTRIES)
        idle.stand_by(0, threading.Event())

        assert not idle.may_poll
        assert sockets[1].listen()
