"""The project's list of outbox entries, when the outbox has more of them than a page may read."""

from datetime import timedelta

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from orbit_sdk.contrib.django import admin
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox.entries import reference_of
from orbit_sdk.contrib.django.site import outbox_list
from tasks_app import ids
from tests.support.sdk.outbox_entries import states, write

pytestmark = [pytest.mark.django_db, pytest.mark.each_engine]
ENTRIES = "/admin/orbit_outbox/outboxentry/"
KEYS = [f"order:{number}" for number in range(25)]


@pytest.fixture(autouse=True)
def entries(monkeypatch):
    """One entry a minute. The first was refused, and the others were sent."""
    monkeypatch.setattr(outbox_list, "PART_SIZE", 10)
    monkeypatch.setattr(admin, "task_statuses", lambda destination, entries: [])
    written = write(*KEYS)
    for number, entry in enumerate(written):
        send(entry, minutes_ago=100 - number)
    OutboxEntry.objects.filter(key=KEYS[0]).update(state="REFUSED", task_id="", error_code="NOT_FOUND")
    return written


def send(entry, *, minutes_ago, task_id=None):
    entry.next_attempt_at = timezone.now() - timedelta(minutes=minutes_ago)
    entry.state, entry.task_id = "SENT", task_id or ids.new_id(int(entry.next_attempt_at.timestamp() * 1e6))
    entry.save()


def keys(page):
    return [entry.key for entry in page.context["cl"].result_list]


def follow(client, page, label):
    address = dict(page.context["cl"].notice_links)[label]
    assert f">{label}</a>" in page.text
    return client.get(ENTRIES + address)


def test_the_parts_together_have_every_entry_once(admin_client):
    newest = admin_client.get(ENTRIES)
    older = follow(admin_client, newest, "Older entries")
    oldest = follow(admin_client, older, "Older entries")

    assert keys(newest) + keys(older) + keys(oldest) == KEYS[::-1]
    assert "covers the newest 10 entries" in newest.text and "Older entries" not in oldest.text
    assert "10 results" not in newest.text
    assert keys(follow(admin_client, oldest, "Newest entries")) == keys(newest)


def test_an_old_entry_is_found_by_its_result_id_key_or_task_id(entries, admin_client):
    for term in (reference_of(KEYS[1]), reference_of(KEYS[1]).upper(), KEYS[1], entries[1].task_id):
        page = admin_client.get(ENTRIES, {"q": term})

        assert keys(page) == [KEYS[1]] and "only exact matches" in page.text
        assert page.context["cl"].count_of("SENT") == "1"


def test_the_search_by_task_id_ignores_the_time_zone_of_the_request(settings):
    settings.USE_TZ = False
    (entry,) = write("naive")
    send(entry, minutes_ago=1)

    with timezone.override("Etc/GMT+12"):
        assert outbox_list.exact_matches(entry.task_id) == [entry]


def test_a_part_of_a_key_is_still_found(admin_client):
    exact = admin_client.get(ENTRIES, {"q": "order:2"})
    inside = follow(admin_client, exact, "Search inside keys")

    assert keys(inside) == KEYS[:19:-1] and inside.context["cl"].count_of("SENT") == "5+"
    assert keys(follow(admin_client, inside, "Whole outbox (slow)")) == [*KEYS[:19:-1], "order:2"]


def test_an_old_refused_entry_is_counted_and_listed(admin_client):
    changelist = admin_client.get(ENTRIES).context["cl"]
    refused = admin_client.get(ENTRIES, {"state__exact": "REFUSED"})

    assert [changelist.count_of(state) for state in ("PENDING", "SENT", "REFUSED")] == ["0", "10+", "1"]
    assert keys(refused) == [KEYS[0]] and not refused.context["cl"].notice


def test_an_order_applies_to_the_part_or_on_request_to_everything(admin_client):
    by_key = admin_client.get(ENTRIES, {"o": "7"})

    assert keys(by_key) == KEYS[15:]
    assert keys(follow(admin_client, by_key, "Whole outbox (slow)"))[0] == KEYS[0]


@pytest.mark.parametrize("select_across", ["0", "1"])
def test_new_entries_do_not_push_a_selected_one_out_of_an_action(entries, admin_client, select_across):
    OutboxEntry.objects.filter(key=KEYS[15]).update(state="REFUSED", task_id="")
    assert f'name="_shown_from" value="{entries[15].pk}"' in admin_client.get(ENTRIES).text
    write("newer")

    form = {"action": "send_again", "index": 0, "_selected_action": entries[15].pk, "_shown_from": entries[15].pk}
    admin_client.post(ENTRIES, {**form, "select_across": select_across})

    assert (states()[KEYS[15]], states()[KEYS[0]]) == ("PENDING", "REFUSED")


def test_resending_everything_writes_only_the_refused_entries(entries, admin_client):
    form = {"action": "send_again", "index": 0, "_selected_action": entries[1].pk, "select_across": "1"}

    with CaptureQueriesContext(connection) as queries:
        admin_client.post(f"{ENTRIES}?_everything=1", form)

    assert states()[KEYS[0]] == "PENDING"
    assert sum(query["sql"].startswith("UPDATE") and "outboxentry" in query["sql"] for query in queries) == 1


def test_a_count_of_shared_calls_says_that_it_is_a_minimum(entries, admin_client):
    holder, joined = write("holder", "joined", unique_key="report")
    write(*(f"between:{number}" for number in range(10)))
    (late,) = write("late", unique_key="report")
    send(holder, minutes_ago=3)
    send(joined, minutes_ago=2, task_id=holder.task_id)
    send(late, minutes_ago=1, task_id=holder.task_id)

    nearby = admin_client.get(ENTRIES, {"q": holder.task_id})

    assert "Shared by 2+ calls" in admin_client.get(f"{ENTRIES}{holder.pk}/change/").text
    assert "May be shared" in admin_client.get(ENTRIES).text
    assert keys(nearby) == ["joined", "holder"]
    assert follow(admin_client, nearby, "Whole outbox (slow)").text.count("Shared by 3 calls") == 3


@pytest.mark.parametrize("query", [{"_before": "x"}, {"_before": "9" * 30}, {"q": "0fffffffffff7" + "f" * 19}])
def test_a_strange_address_is_no_server_error(admin_client, query):
    assert admin_client.get(ENTRIES, query, follow=True).status_code == 200
