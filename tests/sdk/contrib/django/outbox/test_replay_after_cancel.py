"""Replays a task that was canceled before it left the outbox, so that Orbit has only its tombstone."""

import pytest
from django.db import transaction

from orbit_sdk.testing import InMemoryOrbit
from tests.support.sdk.backend import fresh_tasks
from tests.support.sdk.backend import orbit as orbit

pytestmark = [pytest.mark.database, pytest.mark.django_db]
DAY_SECONDS = 86_400


def test_the_replay_does_not_expire_after_a_day(orbit: InMemoryOrbit):
    add = fresh_tasks().add
    with transaction.atomic():
        result = add.enqueue(1, 2)
        result.cancel()
    orbit.run_pending()
    (tombstone,) = orbit.list_tasks()

    replay = orbit.replay_task("again", tombstone.task_id)
    orbit.advance(2 * DAY_SECONDS)
    orbit.run_pending()

    assert add.get_result(replay.task_id).return_value == 3
