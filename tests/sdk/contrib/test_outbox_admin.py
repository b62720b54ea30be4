"""The states of tasks in the project's list of outbox entries."""

from datetime import timedelta
from unittest.mock import patch

import pytest

from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox.relay.relay import Relay
from orbit_sdk.contrib.django.site import task_states
from tests.support.sdk.backend import settings_of
from tests.support.sdk.outbox_entries import write
from tests.support.server import free_port

pytestmark = pytest.mark.django_db
ENTRIES = "/admin/orbit_outbox/outboxentry/"


@pytest.fixture
def entries(orbit, settings, monkeypatch):
    monkeypatch.setattr(task_states, "READ_SECONDS", 60)
    monkeypatch.setattr(task_states, "CLOCK_SKEW", timedelta(minutes=1))
    settings.TASKS = settings_of(CLIENT=orbit)
    write("first", "second")
    Relay(orbit).run_once()
    return list(OutboxEntry.objects.all())


def test_one_request_reads_the_states_of_a_page(orbit, entries, admin_client):
    orbit.cancel_task(entries[0].task_id, orbit.get_task(entries[0].task_id).revision)

    with patch.object(orbit, "call", wraps=orbit.call) as call:
        page = admin_client.get(ENTRIES).text

    assert ">Canceled<" in page and ">Ready<" in page
    assert call.call_count == 1
    assert ">Canceled<" in admin_client.get(f"{ENTRIES}{entries[0].pk}/change/").text


def test_the_list_is_usable_while_orbit_is_down(entries, settings, admin_client):
    settings.TASKS = settings_of(NODE={"URL": f"http://127.0.0.1:{free_port()}"})

    page = admin_client.get(ENTRIES).text

    assert page.count(">Unavailable<") == 2 and "cannot be read from Orbit: no response" in page
