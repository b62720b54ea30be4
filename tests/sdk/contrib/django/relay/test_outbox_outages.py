"""A relay that cannot reach Orbit leaves the outbox to the relays that can."""

from collections.abc import Callable

import pytest
from django.db import transaction

from orbit_sdk import OrbitClient
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.outbox.controls import OutboxControl
from orbit_sdk.contrib.django.relay import Relay
from orbit_sdk.contrib.django.relay.remote import ATTEMPTS_BEFORE_PROBE
from orbit_sdk.testing import InMemoryOrbit
from tests.sdk.fake_api import FakeApi, a_task

pytestmark = pytest.mark.django_db
FAILURES: dict[str, Callable[[FakeApi], None]] = {
    "no response": FakeApi.cut,
    "proxy error": lambda api: api.raw(502, b"Bad Gateway"),
    "no database": lambda api: api.failure(503, "UNAVAILABLE"),
}


@pytest.mark.parametrize("failure", FAILURES)
def test_a_healthy_relay_sends_entries_and_commands_at_once(
    failure: str, api: FakeApi, client: OrbitClient, orbit: InMemoryOrbit
) -> None:
    outbox.add("canceled", a_task())
    Relay(orbit).run_once()
    with transaction.atomic():
        OutboxControl(outbox.reference_of("canceled"), lambda: orbit).cancel(None)
        outbox.add("new", a_task())
    cut_off = Relay(client)
    for _ in range(ATTEMPTS_BEFORE_PROBE + 1):
        for _request in ("entry", "probe", "command"):
            FAILURES[failure](api)
        cut_off.run_once()

    Relay(orbit).run_once()

    assert [task.state for task in orbit.list_tasks()] == ["READY", "CANCELED"]


def test_an_entry_whose_own_requests_fail_does_not_block_the_others(orbit: InMemoryOrbit) -> None:
    for key in ("filtered", "behind"):
        outbox.add(key, a_task())
    relay = Relay(orbit, batch=1)
    for _ in range(ATTEMPTS_BEFORE_PROBE):
        orbit.lose_next_answer(took_effect=False)
        relay.run_once()

    relay.run_once()

    assert dict(OutboxEntry.objects.values_list("key", "state")) == {"filtered": "PENDING", "behind": "SENT"}
