"""Subscriptions to the in-memory Orbit."""

import asyncio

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
