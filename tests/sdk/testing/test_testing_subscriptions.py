"""Subscriptions to the in-memory Orbit."""

import asyncio

import pytest

from orbit_sdk import SubmitTask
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


@pytest.mark.parametrize("method", ["follow_events", "subscribe_events"])
def test_now_is_the_time_of_the_call(method):
    orbit = InMemoryOrbit(queues=["work"])
    orbit.submit_task("old", SubmitTask(queue="work", handler="h", payload={}))
    events, async_events = getattr(orbit, method)(after="now"), getattr(orbit.as_async(), method)(after="now")

    first = orbit.submit_task("first", SubmitTask(queue="work", handler="h", payload={}))

    async def first_async_event():
        return await anext(async_events)

    assert next(events).task_id == asyncio.run(first_async_event()).task_id == first.task_id
