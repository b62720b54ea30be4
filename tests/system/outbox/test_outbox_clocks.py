"""Every time in an outbox comes from the project's database, whatever the clocks of its machines say."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
import time_machine
from django.db import connection, transaction
from django.test import override_settings
from django.utils import timezone

from orbit_sdk import Debounce, OrbitClient, SubmitTask
from orbit_sdk.contract.idempotency_keys import new_outbox_key
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry
from orbit_sdk.contrib.django.outbox import batches
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.outbox.controls import OutboxControl
from orbit_sdk.contrib.django.relay import Relay
from orbit_sdk.tasks.named_schedules import ScheduleChange
from orbit_sdk.testing import InMemoryOrbit, orbit_in_memory
from tests.support.sdk.relays import client_of
from tests.support.sdk.relays import node as node
from tests.system.outbox.test_outbox_order import call, cancel, task_of
from tests.tasks_app import factories as f

pytestmark = [pytest.mark.database, pytest.mark.each_engine, pytest.mark.usefixtures("transactional_db")]
MINUTE = timedelta(minutes=1)
TASK = SubmitTask("main", "h", None, expires_in_ms=300_000)
WRITERS = {
    "one": lambda: batches.add_new(new_outbox_key(), TASK),
    "with a key": lambda: outbox.add("key", TASK).created_at,
    "with a tag": lambda: batches.add_new(new_outbox_key(), SubmitTask("main", "h", None, tags=["a"])),
    "many": lambda: batches.add_many([batches.new_entry(key, TASK) for key in "ab"]).created_at,
}


def off_by(minutes: int) -> AbstractContextManager[object]:
    if connection.vendor == "sqlite":
        pytest.skip("SQLite has the clock of its only machine")
    return time_machine.travel(datetime.now(UTC) + minutes * MINUTE)


@pytest.fixture(params=[-10, 10], ids=["slow", "fast"])
def minutes(request: pytest.FixtureRequest) -> int:
    return request.param


@pytest.fixture
def client() -> OrbitClient:
    return client_of(f.make_tenant())


@pytest.mark.parametrize("writer", WRITERS)
def test_a_call_from_a_wrong_clock_neither_waits_nor_expires(client: OrbitClient, minutes: int, writer: str) -> None:
    with off_by(minutes):
        enqueued_at = WRITERS[writer]()

    Relay(client).run_once()

    assert {task.state for task in client.list_tasks()} == {"READY"}
    assert {entry.created_at for entry in OutboxEntry.objects.all()} == {enqueued_at}


class ReadsFromReplica:
    def db_for_read(self, model: type, **hints: object) -> str:
        return "replica"  # It is not in DATABASES, so a read from it raises.


@pytest.mark.parametrize("writer", WRITERS)
def test_the_time_of_a_call_is_not_read_from_a_replica(writer: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if connection.vendor == "mysql":  # MariaDB has RETURNING, and MySQL does not.
        monkeypatch.setitem(vars(connection.features), "can_return_columns_from_insert", False)

    with override_settings(DATABASE_ROUTERS=[ReadsFromReplica()]), transaction.atomic():
        enqueued_at = WRITERS[writer]()

    assert {entry.created_at for entry in OutboxEntry.objects.all()} == {enqueued_at}


def test_a_relay_with_a_wrong_clock_sends_at_once_and_keeps_the_delay(client: OrbitClient, minutes: int) -> None:
    call("delayed", "main", delay_ms=120_000)

    with off_by(minutes):
        Relay(client).run_once()

    task = client.get_task(task_of("delayed"))
    assert round((task.available_at - task.created_at) / MINUTE) == 2


def test_a_server_with_a_wrong_clock_sends_at_once(node: Any, minutes: int) -> None:
    call("plain", "main")

    with off_by(minutes):
        node.send()

    assert task_of("plain")


def test_commands_from_a_wrong_clock_are_due_at_once(minutes: int) -> None:
    for key in ("canceled", "signaled"):
        call(key)
    with off_by(minutes), transaction.atomic():
        cancel("canceled")
        OutboxControl(outbox.reference_of("signaled"), InMemoryOrbit).signal("go", None)
        batches.store_schedule_change("daily", ScheduleChange("h:daily", ["h:daily"], {}, None))

    times = [time for row in OutboxCommand.objects.values_list("created_at", "next_attempt_at") for time in row]
    assert len(times) == 6
    assert max(abs(time - timezone.now()) for time in times) < MINUTE


def test_a_resent_entry_from_a_wrong_clock_is_due_at_once(client: OrbitClient) -> None:
    call("refused", "main")
    OutboxEntry.objects.update(state="REFUSED")
    with off_by(10):
        outbox.retry(OutboxEntry.objects.get())

    Relay(client).run_once()

    assert task_of("refused")


def test_a_call_from_a_slow_clock_stays_behind_the_cancel_before_it(client: OrbitClient) -> None:
    call("old", "main", unique_key="k")
    Relay(client).run_once()
    cancel("old")
    with off_by(-10):
        call("new", "main", unique_key="k")

    for _ in range(2):
        Relay(client).run_once()

    assert client.get_task(task_of("new")).state == "READY"


def test_an_older_debounced_call_from_a_fast_clock_does_not_win(client: OrbitClient) -> None:
    with off_by(10):
        call("old", "main", debounce=Debounce("k", 3600))
    call("new", "main", debounce=Debounce("k", 3600))

    Relay(client).run_once()

    assert client.get_task(task_of("old")).superseded_by == task_of("new")


@contextmanager
def database_zone(name: str | None, **settings: object) -> Iterator[None]:
    """Sets the TIME_ZONE of DATABASES, in which MySQL then stores times."""

    def use(zone: str | None) -> None:
        connection.settings_dict["TIME_ZONE"] = zone
        for cached in ("timezone", "timezone_name"):
            vars(connection).pop(cached, None)
        if connection.vendor == "postgresql":  # Django does this when it connects.
            connection.cursor().execute("SELECT set_config('TimeZone', %s, false)", [connection.timezone_name])

    try:
        with override_settings(**settings):
            use(name)
            yield
    finally:
        use(None)


@pytest.mark.parametrize("writer", WRITERS)
@pytest.mark.parametrize("zone", ["of the database", "without USE_TZ"])
def test_times_are_stored_in_the_zone_that_django_expects(zone: str, writer: str) -> None:
    orbit = InMemoryOrbit(queues=["main"])
    uses_tz = zone != "without USE_TZ"
    with database_zone("America/Lima" if uses_tz else None, USE_TZ=uses_tz, TIME_ZONE="Asia/Kolkata"):
        enqueued_at = WRITERS[writer]()
        Relay(orbit).run_once()

        assert abs(enqueued_at - timezone.now()) < MINUTE
        assert {entry.created_at for entry in OutboxEntry.objects.all()} == {enqueued_at}
    assert {task.state for task in orbit.list_tasks()} == {"READY"}


@pytest.mark.parametrize("year", [2001, 2100])
def test_an_in_memory_orbit_follows_a_frozen_clock(year: int) -> None:
    with time_machine.travel(datetime(year, 1, 1, tzinfo=UTC), tick=False), orbit_in_memory() as orbit:
        enqueued_at = WRITERS["one"]()
        Relay(orbit).run_once()

        assert (enqueued_at.year, [task.state for task in orbit.list_tasks()]) == (year, ["READY"])
