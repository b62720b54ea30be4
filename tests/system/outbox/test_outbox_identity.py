"""Orbit compares positions only within one outbox, and those that release 2.0.0 stored stay valid."""

import hashlib
import os
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

import pytest
from django.apps import apps
from django.db import connection

from orbit_sdk import Debounce, OrbitClient, SubmitTask
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry
from orbit_sdk.contrib.django.outbox import batches
from orbit_sdk.contrib.django.relay import Relay
from orbit_sdk.contrib.django.server.copies import ProjectGuard
from orbit_sdk.tasks.named_schedules import ScheduleChange
from orbit_sdk.testing import InMemoryOrbit
from tasks_app.models import Burst, Plan
from tests.support.sdk.relays import client_of
from tests.support.sdk.relays import node as node
from tests.system.outbox.test_outbox_keys import uncommitted
from tests.system.outbox.test_outbox_order import call, task_of
from tests.tasks_app import factories as f

pytestmark = [pytest.mark.database, pytest.mark.each_engine, pytest.mark.usefixtures("transactional_db")]
DEBOUNCED = {"debounce": Debounce("k", 3600)}
TABLE = "orbit_outbox_outboxidentity"


@pytest.fixture
def client() -> OrbitClient:
    return client_of(f.make_tenant())


def become_another_installation() -> None:
    """Its database has the same name, and its rows have lower IDs."""
    for model in apps.get_app_config("orbit_outbox").get_models():
        if model not in (OutboxEntry, OutboxCommand):
            model.objects.all().delete()


@contextmanager
def schema_of_2_0() -> Iterator[None]:
    connection.cursor().execute(f"ALTER TABLE {TABLE} RENAME TO hidden_identity")
    try:
        yield
    finally:
        connection.cursor().execute(f"ALTER TABLE hidden_identity RENAME TO {TABLE}")


def send_late_schedule(client: OrbitClient, around_first: Any, between: Any = lambda: None) -> bool:
    """Delivers a deletion, and then a definition with a lower position. Returns whether the schedule exists."""
    task = SubmitTask("main", "h", None)
    batches.store_schedule_change("daily", ScheduleChange("h:daily", [], {"interval_ms": 86_400_000}, task))
    batches.store_schedule_change("daily", ScheduleChange("h:daily", ["h:daily"], {}, None))
    definition = OutboxCommand.objects.earliest("id")
    OutboxCommand.objects.filter(pk=definition.pk).delete()
    with around_first:
        Relay(client).run_once()
    between()
    definition.save(force_insert=True)
    Relay(client).run_once()
    assert not OutboxCommand.objects.exists()
    return Plan.objects.filter(deleted_at=None).exists()


@pytest.mark.parametrize("orbit", ["server", "memory"])
def test_the_newer_call_of_another_installation_wins(client: OrbitClient, orbit: str) -> None:
    client = client if orbit == "server" else InMemoryOrbit(queues=["main"])
    call("second", "main", **DEBOUNCED)
    call("first", "main", **DEBOUNCED)
    with uncommitted("second"):
        Relay(client).run_once()
    become_another_installation()

    Relay(client).run_once()

    assert client.get_task(task_of("first")).superseded_by == task_of("second")


def test_the_schedule_change_of_another_installation_is_applied(client: OrbitClient) -> None:
    assert send_late_schedule(client, nullcontext(), become_another_installation)


def test_a_late_schedule_change_of_the_same_installation_is_not(client: OrbitClient) -> None:
    assert not send_late_schedule(client, nullcontext())


def test_a_schedule_position_of_2_0_stays_valid(client: OrbitClient) -> None:
    assert not send_late_schedule(client, schema_of_2_0())


def test_a_debounce_position_of_2_0_stays_valid(client: OrbitClient) -> None:
    name = os.path.basename(connection.settings_dict["NAME"])
    call("older", "main", **DEBOUNCED)
    call("newer", "main", **DEBOUNCED)
    with uncommitted("older"), schema_of_2_0():
        Relay(client).run_once()
    assert Burst.objects.get().outbox_id == hashlib.sha256(f"{name}\n".encode()).hexdigest()[:32]

    Relay(client).run_once()

    assert client.get_task(task_of("older")).superseded_by == task_of("newer")


def test_a_server_and_the_projects_relay_agree_on_the_id(node: Any, client: OrbitClient) -> None:
    call("server", "main", **DEBOUNCED)
    node.send()
    call("project", "main", **DEBOUNCED)
    Relay(client).run_once()

    by_server, by_project = Burst.objects.values_list("outbox_id", flat=True)
    assert by_server == by_project


def test_a_server_sends_the_outbox_of_a_project_that_has_not_migrated(node: Any) -> None:
    call("plain", "main")
    with schema_of_2_0():
        node.send()

    assert task_of("plain")


def test_a_confirmed_copy_with_the_same_name_is_another_outbox(
    client: OrbitClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ProjectGuard, "is_copy", lambda guard: True)

    assert send_late_schedule(client, nullcontext(), ProjectGuard().confirm)
