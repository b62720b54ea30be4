"""A bulk cancel covers the tasks in a project's outbox, on a real node and in the in-memory Orbit."""

import secrets
from typing import Any

import pytest
from django.db import connection

from orbit_sdk import Debounce, OrbitClient
from orbit_sdk.contract.idempotency_keys import new_outbox_key
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.relay import Relay
from tests.sdk.fake_api import a_task

pytestmark = pytest.mark.django_db


def enqueue(queue: str, **fields: Any) -> str:
    return outbox.reference_of(outbox.add(new_outbox_key(), a_task(queue, **fields)).key)


def states_after_relay(orbit: OrbitClient, *references: str) -> list[str]:
    Relay(orbit).run_once()
    return [orbit.get_task(reference).state for reference in references]


@pytest.mark.parametrize("use_tz", [True, False])
def test_only_earlier_matching_tasks_are_canceled(either_orbit: OrbitClient, settings: Any, use_tz: bool) -> None:
    settings.USE_TZ, settings.TIME_ZONE = use_tz, "America/Chicago"
    if connection.vendor == "postgresql" and not use_tz:
        # A project has Django's backend, which does this. The tests have the server's, whose sessions stay in UTC.
        connection.cursor().execute("SET LOCAL TIME ZONE 'America/Chicago'")
    queue, other_queue = (either_orbit.create_queue(f"q-{secrets.token_hex(6)}").name for _ in range(2))
    wanted: dict[str, Any] = {"handler": "mail", "priority": 3, "fairness_key": "a", "resource_key": queue}
    differences = {"handler": "sms", "priority": 4, "fairness_key": "b", "resource_key": None, "delay_ms": 3_600_000}
    matching, elsewhere = enqueue(queue, **wanted), enqueue(other_queue, **wanted)
    others = [enqueue(queue, **wanted | {name: value}) for name, value in differences.items()]

    either_orbit.cancel_tasks(queue=queue, dry_run=True)
    either_orbit.cancel_tasks(queue=queue, states=["READY"], **wanted)
    later = enqueue(queue, **wanted)

    states = states_after_relay(either_orbit, matching, later, elsewhere, *others)
    assert states == ["CANCELED", *["READY"] * 6, "SCHEDULED"]


def test_a_canceled_task_needs_no_room_and_replaces_no_debounced_task(either_orbit: OrbitClient) -> None:
    queue = either_orbit.create_queue(f"q-{secrets.token_hex(6)}", max_unfinished=1).name
    plain, debounced = enqueue(queue), enqueue(queue, debounce=Debounce("doc", 3600))

    either_orbit.cancel_tasks(queue=queue)
    later = either_orbit.submit_task(queue, a_task(queue, debounce=Debounce("doc", 3600))).task_id

    assert states_after_relay(either_orbit, plain, debounced, later) == ["CANCELED", "CANCELED", "SCHEDULED"]
