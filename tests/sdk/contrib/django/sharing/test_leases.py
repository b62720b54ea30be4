"""Which process holds a shared job, and what a relay does without the lease."""

import secrets
import threading
from contextlib import closing
from datetime import timedelta
from unittest.mock import Mock

import pytest
from django.db import OperationalError, connection, connections
from django.db.models.functions import Now

from orbit_sdk import SubmitTask
from orbit_sdk.contract.outbox import cadence
from orbit_sdk.contract.outbox.listening import Pacer
from orbit_sdk.contract.outbox.wakeups import IS_SUPPORTED, Listener
from orbit_sdk.contrib.django.models import JobLease
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.contrib.django.relay.relay import Relay
from orbit_sdk.contrib.django.sharing.leases import SharedJobLease, job_name
from orbit_sdk.contrib.django.worker.polling import in_turn
from orbit_sdk.credentials import Credentials
from orbit_sdk.errors import OrbitError
from orbit_sdk.testing import InMemoryOrbit
from orbit_sdk.worker.running.background import in_background
from tests.support.sdk.backend import aliases
from tests.support.waiting import eventually

pytestmark = [pytest.mark.database, pytest.mark.usefixtures("db")]
needs_wake_ups = pytest.mark.skipif(not IS_SUPPORTED, reason="needs Linux")
TERM = timedelta(hours=1)


def joined(**options):
    lease = SharedJobLease(lambda: "relay:", term_seconds=TERM.total_seconds(), **options)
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


@pytest.mark.server_only("on SQLite, a renewal touches a file")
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


def test_an_idle_job_has_a_holder_again_after_a_database_outage(monkeypatch):
    monkeypatch.setattr("orbit_sdk.contrib.django.sharing.leases.TERM_SECONDS", 0)
    lease = joined()
    lease.record_failure(OperationalError())

    assert held(lease) == [True]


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
def test_a_woken_standby_on_another_machine_sends_a_lone_entry(transactional_db, settings):
    alias, rounds = secrets.token_hex(8), []
    settings.TASKS = aliases(default={}, **{alias: {"CREDENTIALS_FILE": "unused.json"}})
    JobLease.objects.create(job="relay:", holder="elsewhere:1:a", renewed_at=Now())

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
def test_a_standby_leaves_the_wake_ups_to_a_holder_on_its_machine_until_that_stops():
    address = b"\0" + secrets.token_hex(8).encode()
    of_holder, of_standby = Listener(address), Listener(address)
    assert of_standby.listen()

    with closing(cadence.Turns(joined(), of_holder)) as holder, closing(cadence.Turns(joined(), of_standby)) as standby:
        assert not standby.wait_for_turn(threading.Event())
        assert of_holder.listen()
        holder.close()
        assert standby.wait_for_turn(threading.Event())


def test_a_standby_on_another_machine_leaves_a_stream_to_the_holder(monkeypatch):
    monkeypatch.setattr(cadence, "STREAM_SECONDS", TERM.total_seconds())
    JobLease.objects.create(job="relay:", holder="elsewhere:1:a", renewed_at=Now())
    wake_ups = Mock(wait=Mock(side_effect=[True] * 5 + [False]))
    standby = cadence.Turns(joined(), wake_ups)

    assert [standby.wait_for_turn(threading.Event()) for _ in range(5)] == [True] * 4 + [False]


@pytest.mark.parametrize(
    ("is_shared", "is_woken", "seconds"), [(True, False, 0.05), (True, True, 9), (False, False, 9)]
)
def test_a_holder_polls_for_its_standbys_if_entries_come_unannounced(is_shared, is_woken, seconds):
    wake_ups = Mock(wait=Mock(return_value=is_woken))
    pacer = Pacer(wake_ups, threading.Event(), 9, lambda: False, lambda: is_shared)
    pacer.wait_for_work()
    pacer.wait_after_work(may_have_more=False)
    pacer.wait_for_work()

    assert wake_ups.wait.call_args.args[0] == seconds
