"""The states of tasks in the project's list of outbox entries."""

import uuid
from datetime import timedelta
from unittest.mock import patch

import pytest
from django.contrib.auth.models import Permission
from django.test import Client
from django.urls import include, path

from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox.entries import reference_of
from orbit_sdk.contrib.django.relay.relay import Relay
from orbit_sdk.contrib.django.site import task_states
from tests.support.sdk.backend import settings_of
from tests.support.sdk.outbox_entries import write
from tests.support.server import free_port

pytestmark = pytest.mark.django_db
ENTRIES = "/admin/orbit_outbox/outboxentry/"
urlpatterns = [path("orbit/", include("orbit_sdk.contrib.django.urls")), path("", include("orbit_project.urls"))]


@pytest.fixture
def entries(orbit, settings, monkeypatch):
    monkeypatch.setattr(task_states, "READ_SECONDS", 60)
    monkeypatch.setattr(task_states, "CLOCK_SKEW", timedelta(minutes=1))
    settings.TASKS = settings_of(CLIENT=orbit)
    write("first", "second")
    Relay(orbit).run_once()
    return list(OutboxEntry.objects.all())


@pytest.mark.smoke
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


def test_an_entry_is_found_by_its_result_id(entries, admin_client):
    def found(**query):
        return list(admin_client.get(ENTRIES, query).context["cl"].result_list)

    result_id = reference_of(entries[1].key)

    assert found(q=f" {result_id} ") == found(q=entries[1].task_id) == found(q=entries[1].key) == [entries[1]]
    assert found(q=result_id, state__exact="REFUSED") == []
    assert f">{result_id}<" in admin_client.get(f"{ENTRIES}{entries[1].pk}/change/").text


def test_calls_that_share_a_unique_task_say_so(orbit, entries, admin_client):
    _, joined = write("holder", "joined", unique_key="report")
    write("alone", unique_key="another")
    Relay(orbit).run_once()
    joined.refresh_from_db()
    link = f'<a href="{ENTRIES}?q={joined.task_id}">Shared by 2 calls</a>'

    assert admin_client.get(ENTRIES).text.count("Shared by") == 2
    assert admin_client.get(ENTRIES, {"q": reference_of("joined")}).text.count(link) == 1
    assert admin_client.get(ENTRIES, {"q": str(uuid.UUID(reference_of("joined"))).upper()}).text.count(link) == 1
    assert link in admin_client.get(f"{ENTRIES}{joined.pk}/change/").text


@pytest.mark.urls(__name__)
def test_a_replay_is_shown_for_the_original_and_for_a_call_that_joins_it(orbit, entries, admin_client):
    write("original", unique_key="report")
    Relay(orbit).run_once()
    task = orbit.get_task(reference_of("original"))
    orbit.cancel_task(task.task_id, task.revision)
    replay = orbit.replay_task("again", task.task_id)
    write("joined", unique_key="report")
    Relay(orbit).run_once()

    assert f'{replay.task_id}/change/">Replayed</a>' in admin_client.get(ENTRIES, {"q": "original"}).text
    assert "Joined an existing task" in admin_client.get(ENTRIES, {"q": "joined"}).text
    page = admin_client.get(ENTRIES).text
    assert page.count("Replayed") == page.count("Joined an existing task") == 1


def test_errors_are_labeled_as_those_of_sending(orbit, entries, admin_client):
    (refused,) = write("refused", priority=10)
    Relay(orbit).run_once()

    for address in (ENTRIES, f"{ENTRIES}{refused.pk}/change/"):
        page = admin_client.get(address).text
        assert "Send error" in page and "INVALID_ARGUMENT" in page and "Error code" not in page
    page = admin_client.get(f"{ENTRIES}{entries[0].pk}/change/").text
    assert "Send error" not in page and "Error code" not in page


@pytest.mark.urls(__name__)
def test_the_list_links_to_the_sites_that_the_user_may_open(django_user_model):
    user = django_user_model.objects.create_user("clerk", is_staff=True)
    user.user_permissions.add(Permission.objects.get(codename="view_outboxentry"))
    client = Client()
    client.force_login(user)
    page = client.get(ENTRIES)
    assert page.status_code == 200 and "Open Orbit" not in page.text

    user.user_permissions.add(Permission.objects.get(codename="view_orbit"))

    assert '<a href="/orbit/">Open Orbit</a>' in client.get(ENTRIES).text


def test_the_list_has_no_link_unless_the_site_is_mounted(admin_client):
    page = admin_client.get(ENTRIES)

    assert page.status_code == 200 and "Open Orbit" not in page.text
