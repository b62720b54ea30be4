"""Readers that skip the history of the event feed neither number nor read it, and others still get all of it."""

import dataclasses
import json
from ipaddress import ip_network

import pytest

from orbit_project.serving.front.long_poll_changes import changed
from orbit_project.serving.front.long_polls import parse_wait
from tasks_app import ids
from tasks_app.api.requests import long_polling
from tasks_app.api.requests.cursors import feed_cursor
from tasks_app.databases.columns import EVENT_COLUMNS
from tasks_app.databases.transactions import run_transaction
from tasks_app.domain.queries import event_feed
from tasks_app.domain.webhooks import webhooks
from tasks_app.models import Event
from tests.support.domain.query_costs import assert_not_more, work_of
from tests.support.domain.webhooks import ANNA, deliver_due, end, make
from tests.support.receiver import Receiver
from tests.tasks_app.factories import SECOND, make_tenant, now, submit

pytestmark = pytest.mark.each_engine
HOUR = 3600 * SECOND


def write_events(tenant, count, *, age=HOUR, task_id=None, revision=1):
    """Returns the IDs of the tasks."""
    first = now() - age
    made = [(ids.id_floor(first + number)[:16] + ids.new_id(first)[16:], first + number) for number in range(count)]
    rows = [
        (event_id, tenant.namespace_id, task_id or event_id, tenant.queue_id, "PROGRESS", revision, "RUNNING", at, None)
        for event_id, at in made
    ]
    run_transaction(lambda tx: tx.insert("orbit_event", EVENT_COLUMNS, rows))
    return [row[2] for row in rows]


def read_on(caller, after=None):
    """Returns the events up to the end of the feed, and the last cursor."""
    events = []
    while True:
        page = caller.get("/v1/events?limit=200" + (f"&after={after}" if after else "")).expect(200).data
        events, after = events + page["items"], page["next_cursor"]
        if not page["items"]:
            return events, after


def task_ids(events):
    return [event["task_id"] for event in events]


def unnumbered():
    return Event.objects.filter(position=None).count()


def test_now_skips_what_has_happened_and_numbers_no_history(caller, tenant):
    write_events(tenant, 50)
    submit(tenant)
    skipped, cursor = read_on(caller, "now")
    new = submit(tenant)

    assert (skipped, task_ids(read_on(caller, cursor)[0]), unnumbered()) == ([], [new], 50)


@pytest.mark.parametrize("history", [0, 5])
def test_now_does_not_skip_an_event_that_commits_late(caller, tenant, history):
    write_events(tenant, history + 1, age=HOUR if history else 0)
    _, cursor = read_on(caller, "now")
    late = write_events(tenant, 1, age=20 * SECOND)

    assert task_ids(read_on(caller, cursor)[0]) == late


def test_a_reader_from_the_beginning_gets_everything_and_the_other_gets_no_history(caller, tenant):
    old = write_events(tenant, 30)
    _, cursor = read_on(caller, "now")
    write_events(tenant, 1, age=0, task_id=old[20], revision=2)
    (seen,), cursor = read_on(caller, cursor)

    everything, _ = read_on(caller)

    assert sorted(task_ids(everything)) == sorted([*old, old[20]])
    assert [event["revision"] for event in everything if event["task_id"] == old[20]] == ["1", "2"]
    assert (seen["revision"], read_on(caller, cursor)[0], read_on(caller, seen["cursor"])[0]) == ("2", [], [])


def test_a_stored_cursor_misses_nothing_that_another_reader_has_skipped(caller, tenant):
    write_events(tenant, 3, age=2 * HOUR)
    _, stored = read_on(caller)
    missed = write_events(tenant, 5)
    new = submit(tenant)
    read_on(caller, "now")

    assert sorted(task_ids(read_on(caller, stored)[0])) == sorted([*missed, new])


@pytest.mark.parametrize("history_is_read", [False, True])
def test_the_cursor_of_an_unnumbered_event_misses_no_later_one(caller, tenant, history_is_read):
    (old,) = write_events(tenant, 1)
    stored = feed_cursor(tenant.principal, Event.objects.get(task_id=old).event_id)
    new = submit(tenant)
    read_on(caller, "now")
    if history_is_read:
        read_on(caller)

    assert new in task_ids(read_on(caller, stored)[0])


@pytest.mark.parametrize("pending", [3, 7, 30])
def test_a_reader_from_now_catches_up_oldest_first(caller, tenant, monkeypatch, pending):
    monkeypatch.setattr(event_feed, "_BACKWARD_READS", (4, 10))
    monkeypatch.setattr(event_feed, "NUMBERING_BATCH", 2)
    write_events(tenant, 20)
    _, cursor = read_on(caller, "now")
    new = write_events(tenant, pending, age=0)

    assert (task_ids(read_on(caller, cursor)[0]), unnumbered()) == (new, 20)


@pytest.mark.parametrize("is_numbered", [False, True])
def test_a_negative_number_keeps_the_last_events(caller, tenant, is_numbered):
    write_events(tenant, 50, age=2 * HOUR)
    last = write_events(tenant, 6)
    if is_numbered:
        read_on(caller)

    found = task_ids(read_on(caller, "-5")[0])

    assert found in (last, last[1:])
    assert unnumbered() == (0 if is_numbered else 50)
    assert len(read_on(caller, "-1000")[0]) == 56


def test_history_does_not_end_a_long_poll_but_a_new_event_does(caller, tenant):
    write_events(tenant, 50)
    held = caller.get("/v1/events?after=now&wait_ms=5000", **{long_polling.ENVIRON_ENABLED: True})
    header = held.headers[long_polling.HEADER]
    assert not changed([parse_wait(header)])

    new = submit(tenant)

    assert changed([parse_wait(header)])
    again = caller.get("/v1/events?after=now&wait_ms=5000", **{long_polling.ENVIRON_WAIT: json.loads(header)})
    assert task_ids(again.data["items"]) == [new]


def test_the_work_of_a_reader_from_now_does_not_grow_with_the_history(tenant):
    def work(of, history):
        write_events(of, history)
        after, since = event_feed.start_now(of.namespace_id)
        submit(of)
        return work_of(lambda: event_feed.read_feed(of.principal, after=after, since=since, limit=10))

    short = work(tenant, 50)

    assert_not_more(work(make_tenant(), 1000), short)


def test_a_webhook_numbers_no_history_and_is_not_due_for_it(tenant, settings):
    settings.ORBIT = dataclasses.replace(settings.ORBIT, webhook_networks=(ip_network("127.0.0.0/8"),))
    write_events(tenant, 50)
    with Receiver() as receiver:
        hook = make(tenant, receiver.url)
        assert deliver_due() == 0
        task_id = end(tenant)
        assert (deliver_due(), deliver_due()) == (1, 0)

    assert ([body["data"]["task_id"] for body in receiver.bodies], unnumbered()) == ([task_id], 50)
    event_feed.assign_positions(tenant.namespace_id)
    webhooks.resume(ANNA, hook, skip=True)
    assert deliver_due() == 0
