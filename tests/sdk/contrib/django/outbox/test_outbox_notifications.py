"""A commit wakes a relay on another machine. Each test uses a destination of its own, and so a channel of its own."""

import math
import secrets
import threading
from contextlib import ExitStack, closing, contextmanager
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import Mock
from urllib.parse import quote, urlsplit

import pytest
from django.db import connection, connections, transaction
from django.db.models.functions import Now
from django.utils import timezone

from orbit_sdk.contract import notifications
from orbit_sdk.contract.idempotency_keys import new_outbox_key
from orbit_sdk.contract.outbox import cadence, listening
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.models import JobLease, OutboxEntry, OutboxState
from orbit_sdk.contrib.django.outbox import batches, entries, wakeups
from orbit_sdk.contrib.django.outbox.controls import OutboxControl
from orbit_sdk.contrib.django.relay import relay
from orbit_sdk.contrib.django.relay.relay import ProjectTable
from orbit_sdk.contrib.django.sharing.leases import SharedJobLease
from orbit_sdk.errors import ConfigError
from orbit_sdk.worker.running.background import in_background
from tests.sdk.fake_api import a_task
from tests.support.pgbouncer import pgbouncer
from tests.support.sdk.backend import aliases
from tests.support.waiting import eventually

pytestmark = [pytest.mark.postgresql_only("only it has notifications"), pytest.mark.usefixtures("transactional_db")]
NEVER_SECONDS = 3600.0
INTERVAL = 0.02


@pytest.fixture
def alias(settings, monkeypatch):
    """Its senders have no limit, and their datagrams reach nobody."""
    name = secrets.token_hex(8)
    settings.TASKS = aliases(default={}, **{name: {"CREDENTIALS_FILE": "unused.json"}})
    monkeypatch.setattr(wakeups, "wake_relay", lambda address: None)
    monkeypatch.setattr(notifications, "LONE_SECONDS", 0.0)
    return name


def database_url():
    user, password, host, port, name = (
        quote(str(connection.settings_dict[key]), safe="") for key in ("USER", "PASSWORD", "HOST", "PORT", "NAME")
    )
    return f"postgresql://{user}:{password}@{host}:{port or 5432}/{name}"


def connect(driver="psycopg", url=None):
    session = pytest.importorskip(driver).connect(url or database_url())
    session.autocommit = True
    return closing(session)


@pytest.fixture
def heard(alias):
    """Returns the number of notifications since its last call."""

    def count():
        notifications.notify(session, wakeups.channel_of(alias), "end")
        payloads = []
        eventually(lambda: payloads.extend(subscription.receive()) or "end" in payloads)
        return len(payloads) - 1

    with connect() as session:
        subscription = notifications.subscribe(session, wakeups.channel_of(alias))
        yield count


@pytest.fixture
def start(orbit, alias, monkeypatch):
    """Starts a relay, and returns the length of its latest wait and its session."""
    wait, seen = listening.Announcements.wait, threading.local()

    def watched(self, seconds, stopping):
        seen.state.session, seen.state.seconds = connection.connection, seconds
        return wait(self, seconds, stopping)

    def start_relay(interval=INTERVAL):
        def run(stopping):
            seen.state = state
            lease = SharedJobLease(lambda: "relay:", term_seconds=NEVER_SECONDS)
            relay.Relay(orbit, backend=alias).run(stopping, interval=interval, _lease=lease)
            connections.close_all()

        state = SimpleNamespace(seconds=None, session=None)
        stack.enter_context(in_background(run))
        eventually(lambda: state.seconds is not None)
        return state

    monkeypatch.setattr(listening.Announcements, "wait", watched)
    monkeypatch.setattr(listening, "OVERTAKEN_SECONDS", math.inf)
    monkeypatch.setattr(cadence, "QUIET_SECONDS", 0.1)
    monkeypatch.setattr(relay, "FAILURE_SECONDS", 0.0)
    with ExitStack() as stack:
        yield start_relay


def channels_of(session):
    with session.cursor() as cursor:
        cursor.execute("SELECT pg_listening_channels()")
        return cursor.fetchall()


def add(alias):
    return entries.add(new_outbox_key(), a_task(), backend=alias)


def send(alias):
    entry = add(alias)
    eventually(OutboxEntry.objects.filter(pk=entry.pk, state=OutboxState.SENT).exists)


def slow_down(running, alias):
    send(alias)
    eventually(lambda: running.seconds == cadence.QUIET_SECONDS)


@contextmanager
def unannounced():
    """As for an earlier release, or a sender that dies after its commit."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(notifications, "notify", lambda *arguments: None)
        yield


def next_waits(running):
    waits = []
    for _ in range(12):
        running.seconds = None
        waits.append(eventually(lambda: running.seconds))
    return set(waits[1:])  # The first may have been decided earlier.


def test_a_commit_wakes_a_relay_that_does_not_poll(start, alias):
    start(interval=NEVER_SECONDS)

    for _ in range(3):
        send(alias)


def test_the_last_entry_of_a_burst_needs_no_notification(start, alias, heard, monkeypatch):
    monkeypatch.setattr(notifications, "LONE_SECONDS", NEVER_SECONDS)
    start(interval=NEVER_SECONDS)

    for _ in range(3):
        send(alias)

    assert heard() == 1


def test_polls_are_slow_only_between_the_first_notification_and_a_lost_one(start, alias, monkeypatch):
    running = start()
    assert next_waits(running) == {INTERVAL}
    slow_down(running, alias)

    with unannounced():
        send(alias)

    assert next_waits(running) == {INTERVAL}
    monkeypatch.setattr(listening, "OVERTAKEN_SECONDS", 0.0)
    send(alias)
    assert next_waits(running) == {INTERVAL}


def test_a_row_that_becomes_due_prevents_slow_polls(start, alias, monkeypatch):
    with transaction.atomic():
        add(alias)
        OutboxEntry.objects.update(next_attempt_at=timezone.now() + timedelta(seconds=NEVER_SECONDS / 2))
    monkeypatch.setattr(cadence, "QUIET_SECONDS", NEVER_SECONDS)
    running = start()

    send(alias)

    assert next_waits(running) == {INTERVAL}
    assert not ProjectTable("default", alias).may_have_work_within(1)


def test_a_dead_listener_is_replaced(start, alias, monkeypatch):
    monkeypatch.setattr("orbit_sdk.contrib.django.sharing.leases.TERM_SECONDS", 0)
    running = start(interval=NEVER_SECONDS)
    first = running.session

    with connect() as administrator:
        administrator.execute("SELECT pg_terminate_backend(%s)", [first.info.backend_pid])

    eventually(lambda: running.session not in (first, None))
    for _ in range(3):
        send(alias)


def test_a_frozen_listener_stops_neither_writers_nor_its_successor(start, alias):
    JobLease.objects.create(job="relay:", holder="elsewhere:1:a", renewed_at=Now())
    with connect() as frozen:
        notifications.subscribe(frozen, wakeups.channel_of(alias))
        assert frozen.execute("SHOW tcp_user_timeout").fetchone() == ("60000",)
        standby = start(interval=NEVER_SECONDS)
        assert channels_of(standby.session) == []
        with connection.cursor() as cursor:  # This is more than the sockets hold.
            flood = "SELECT pg_notify(%s, repeat('x', 7000) || n) FROM generate_series(1, 1500) n"
            cursor.execute(flood, [wakeups.channel_of(alias)])

        JobLease.objects.update(renewed_at=Now() - timedelta(seconds=2 * NEVER_SECONDS))

        for _ in range(3):
            send(alias)


@pytest.mark.slow
def test_behind_pgbouncer_no_session_listens_and_polls_stay_fast(request, alias, monkeypatch):
    stack = ExitStack()
    request.addfinalizer(stack.close)
    pooled = stack.enter_context(pgbouncer(database_url(), pool_size=1))
    through_pooler = {**connection.settings_dict, "HOST": "127.0.0.1", "PORT": urlsplit(pooled).port}
    monkeypatch.setitem(connections.settings, "default", through_pooler)
    running = request.getfixturevalue("start")()

    send(alias)

    assert next_waits(running) == {INTERVAL}
    with connect(url=pooled) as project:
        assert channels_of(project) == []


def test_the_option_turns_off_both_sides(start, alias, heard, settings):
    settings.TASKS = aliases(default={"NOTIFY": False}, **{alias: {"CREDENTIALS_FILE": "unused.json"}})
    running = start()

    send(alias)

    assert heard() == 0
    assert channels_of(running.session) == []
    invalid = OrbitBackend("default", {"OPTIONS": {"NOTIFY": "off"}})
    assert any("NOTIFY must be True or False" in message.msg for message in invalid.check())


def test_a_transaction_notifies_once_after_its_commit(alias, heard):
    with transaction.atomic():
        with transaction.atomic():
            add(alias)
            transaction.set_rollback(True)
        add(alias)
        add(alias)
        assert heard() == 0

    assert heard() == 1


def test_django_counts_no_query_for_it(alias, heard, django_assert_num_queries):
    with django_assert_num_queries(1):
        batches.add_new("k", a_task(), backend=alias)

    assert heard() == 1


def test_a_callback_that_runs_inside_the_transaction_sends_nothing(alias, heard, django_capture_on_commit_callbacks):
    with transaction.atomic():
        with django_capture_on_commit_callbacks(execute=True):
            add(alias)
        connection.run_on_commit.clear()

    assert heard() == 0


def test_a_connection_that_was_closed_after_the_commit_stays_closed(alias):
    with transaction.atomic():
        transaction.on_commit(connection.close)
        add(alias)

    assert connection.connection is None


def test_a_refused_notification_is_neither_raised_nor_repeated(alias, monkeypatch, caplog):
    monkeypatch.setattr(wakeups, "channel_of", invalid := Mock(return_value=""))

    add(alias)
    add(alias)

    assert (OutboxEntry.objects.count(), invalid.call_count) == (2, 1)
    assert "ERROR" not in caplog.text


def test_a_retry_and_a_cancel_that_is_left_to_the_relay_notify(alias, heard):
    entry = add(alias)
    OutboxEntry.objects.update(state=OutboxState.REFUSED)
    heard()

    assert entries.retry(entry)
    assert heard() == 1

    OutboxEntry.objects.update(state=OutboxState.SENT, task_id="0" * 32)
    OutboxControl(entries.reference_of(entry.key), Mock(side_effect=ConfigError("no credentials"))).cancel(None)
    assert heard() == 1


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_both_drivers_receive_while_idle_and_during_a_statement(driver, alias):
    with connect(driver) as listener, connect(driver) as sender:
        subscription = notifications.subscribe(listener, alias)

        for session in (sender, listener):
            assert notifications.is_idle(session)
            notifications.notify(session, alias, "hello")
            assert eventually(subscription.receive) == ["hello"]

        sender.cursor().execute("BEGIN")
        assert not notifications.is_idle(sender)


def test_a_stream_of_commits_sends_few_notifications(monkeypatch):
    monkeypatch.setattr(notifications, "time", Mock(monotonic=Mock(side_effect=[n / 1000 for n in range(1000)] + [9])))
    throttle = notifications.Throttle()

    silences = [seconds for _ in range(1001) if (seconds := throttle.admit())]

    assert silences == [notifications.LONE_SECONDS, *[notifications.STREAM_SECONDS] * 5, notifications.LONE_SECONDS]
