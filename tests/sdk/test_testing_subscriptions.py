"""Subscriptions to the in-memory Orbit."""

import asyncio

from orbit_sdk import SubmitTask
from orbit_sdk.client import answers
from orbit_sdk.testing import InMemoryOrbit


def test_both_clients_get_events_and_depths():
    orbit = InMemoryOrbit(queues=["work"])
    events = orbit.subscribe_events(depth=["work"])
    assert next(events).backlog_by_priority == {}

    accepted = orbit.submit_task("key", SubmitTask(queue="work", handler="h", payload={}, priority=3))
    event, depth = next(events), next(events)

    async def first():
        return await anext(orbit.as_async().subscribe_events())

    assert (event.task_id, depth.backlog_by_priority) == (accepted.task_id, {3: 1})
    assert asyncio.run(first()) == event


def test_a_reader_can_start_now_or_decline_events():
    orbit = InMemoryOrbit(queues=["work"])
    orbit.submit_task("old", SubmitTask(queue="work", handler="h", payload={}))
    start, events = orbit.events(after="now"), orbit.subscribe_events(after="now", depth=["work"])
    assert (start.items, next(events).backlog_by_priority) == ((), {0: 1})

    accepted = orbit.submit_task("new", SubmitTask(queue="work", handler="h", payload={}))

    assert [event.task_id for event in orbit.events(after=start.next_cursor).items] == [accepted.task_id]
    assert next(orbit.subscribe_events(depth=["work"], events=False)).backlog_by_priority == {0: 2}
    assert next(events).task_id == accepted.task_id


def test_following_from_now_gets_a_cursor_before_it_waits():
    """A request that is repeated after an outage would start at a later `now`."""
    assert dict(answers.feed("now", 20_000).request.query) == {"after": "now"}
