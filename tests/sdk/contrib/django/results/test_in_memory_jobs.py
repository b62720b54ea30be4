"""Follows a job in the in-memory Orbit: its calls, the numbers of its children, and its cancellation."""

import sys
from datetime import date

import pytest
from asgiref.sync import async_to_sync
from django.db import transaction

from orbit_sdk import ChildCounts, ConfigError, InvalidRequest
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.backend import OrbitBackend
from tests.support.sdk.backend import orbit as orbit

pytestmark = [pytest.mark.database, pytest.mark.django_db]


def part(number, day: date | None = None):
    return 1 / number


def job(context, numbers):
    return context.gather([context.child(part, args=[number]) for number in numbers])


@pytest.fixture(autouse=True)
def as_tasks(orbit, monkeypatch):
    OrbitBackend.known_tasks.clear()
    monkeypatch.setattr(sys.modules[__name__], "part", task(part))
    monkeypatch.setattr(sys.modules[__name__], "job", task(steps=True, takes_context=True)(job))
    yield
    OrbitBackend.known_tasks.clear()


@pytest.mark.smoke
def test_a_canceled_job_runs_no_more_children(orbit):
    result = job.enqueue([1, 0, 2, 3])
    orbit.run_pending(limit=3)
    assert result.child_counts() == ChildCounts(total=4, succeeded=1, failed=1, unfinished=2)
    orbit.replay_task("again", next(orbit.list_tasks(dead=True)).task_id)
    assert result.child_counts() == ChildCounts(total=4, succeeded=1, failed=0, unfinished=3)

    async_to_sync(result.acancel)("withdrawn", children=True)

    assert orbit.run_pending() == 0
    assert result.child_counts() == ChildCounts(total=4, succeeded=1, failed=3, unfinished=0)
    assert [call.args for call in orbit.enqueued(part)] == [(1,), (0,), (2,), (3,)]


@pytest.mark.parametrize("steps", [True, False])
def test_a_replay_inherits_children_with_the_steps(orbit, steps):
    original = job.enqueue([1, 0])
    orbit.run_pending()
    child = orbit.replay_task("part", next(orbit.list_tasks(dead=True, handler=part.module_path)).task_id)
    replay = job.get_result(orbit.replay_task("job", orbit.get_task(original.id).task_id, steps=steps).task_id)
    assert replay.child_counts() == (ChildCounts(2, 1, 0, 1) if steps else ChildCounts(0, 0, 0, 0))

    replay.cancel(children=True)
    orbit.run_pending()

    assert orbit.get_task(child.task_id).state == ("CANCELED" if steps else "FAILED")


def test_a_rollback_undoes_the_cancel(orbit):
    result = job.enqueue([1, 2])
    orbit.run_pending(limit=1)
    with transaction.atomic():
        result.cancel(children=True)
        transaction.set_rollback(True)

    orbit.run_pending()

    assert result.child_counts().succeeded == 2


@pytest.mark.smoke
def test_enqueued_returns_the_calls_and_runs_nothing(orbit):
    day = date(2030, 1, 2)
    part.enqueue_many([((1.5,), {})])
    assert orbit.enqueued(part) == [((1.5,), {})]
    with transaction.atomic():
        part.enqueue(9)
        transaction.set_rollback(True)
    for _ in range(2):
        part.using(key="once").enqueue(2, day=day)

    assert orbit.enqueued(part) == [((1.5,), {}), ((2,), {"day": day})]
    assert orbit.enqueued(job) == []
    assert orbit.run_pending() == 2


def test_mistakes_are_named(orbit):
    async def in_async_test():
        orbit.enqueued(part)

    with pytest.raises(ConfigError, match="sync_to_async"):
        async_to_sync(in_async_test)()
    with pytest.raises(TypeError, match="must be a Django task, not str"):
        orbit.enqueued("part")
    with pytest.raises(InvalidRequest, match="children"):
        job.enqueue([]).cancel(children="no")
    with pytest.raises(InvalidRequest, match="reason"):
        job.enqueue([]).cancel("", children=True)
