"""A project's worker enqueues the `on_settled` task of each settled task once."""

from collections.abc import Iterator
from unittest import mock

import pytest
from django.test import override_settings

from orbit_sdk import Unknown
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.worker.follow_ups import FollowUps
from orbit_sdk.contrib.django.worker.task_worker import ProjectTasks
from orbit_sdk.tasks.endings import CHECK_SECONDS
from orbit_sdk.testing import InMemoryOrbit, orbit_in_memory
from tests.support.sdk.backend import settings_of

pytestmark = pytest.mark.django_db
RECORDED: list[int] = []


def charge(order: int) -> None:
    raise Unknown("the bank did not answer")


def record(order: int, outcome: str) -> None:
    RECORDED.append(order)


@pytest.fixture
def orbit() -> Iterator[InMemoryOrbit]:
    known = OrbitBackend.known_tasks.copy()
    OrbitBackend.known_tasks.clear()
    RECORDED.clear()
    with orbit_in_memory() as orbit, override_settings(TASKS=settings_of()):
        yield orbit
    OrbitBackend.known_tasks.clear()
    OrbitBackend.known_tasks.update(known)


def settle(orbit: InMemoryOrbit, task_id: str) -> None:
    unknown = orbit.get_task(task_id)
    orbit.reconcile_task(unknown.task_id, unknown.revision, "SUCCEEDED", "The bank confirmed it.")


def follow_ups(orbit: InMemoryOrbit) -> FollowUps:
    return FollowUps(orbit, "default", ProjectTasks().names_with)


@pytest.mark.parametrize("outbox_is_pruned", [False, True])
def test_a_settlement_that_is_listed_again_runs_nothing(orbit: InMemoryOrbit, outbox_is_pruned: bool) -> None:
    charged = task(on_settled=task(record))(charge).enqueue(1)
    orbit.run_pending()
    settle(orbit, charged.id)
    listed = orbit.store.endings["SETTLEMENT"].copy()
    orbit.run_pending()
    if outbox_is_pruned:
        OutboxEntry.objects.all().delete()

    orbit.store.endings["SETTLEMENT"].update(listed)
    orbit.run_pending()

    assert (len(listed), orbit.store.endings["SETTLEMENT"], RECORDED) == (1, {}, [1])


def test_a_settlement_waits_for_a_worker_that_has_the_option_under_the_tasks_new_name(orbit: InMemoryOrbit) -> None:
    charged = task(charge).enqueue(1)
    orbit.run_pending()
    settle(orbit, charged.id)
    orbit.run_pending()
    OrbitBackend.known_tasks.clear()

    with mock.patch.dict(globals(), charge=None):
        task(aliases=[f"{__name__}.charge"], on_settled=task(record))(renamed_charge)
        orbit.run_pending()

    assert RECORDED == [1]


def renamed_charge(order: int) -> None:
    raise Unknown("the bank did not answer")


def test_a_backlog_is_read_in_full_pages_and_then_the_job_pauses(orbit: InMemoryOrbit, monkeypatch) -> None:
    for module in ("testing.simulation.endings", "tasks.endings", "contrib.django.worker.follow_ups"):
        monkeypatch.setattr(f"orbit_sdk.{module}.ENDINGS_MAX", 2)
    results = task(on_settled=task(record))(charge).enqueue_many([((order,), {}) for order in range(3)])
    orbit.run_pending()
    for result in results:
        settle(orbit, result.id)
    stopping = mock.Mock(wait=mock.Mock(side_effect=[False, False, True]))

    follow_ups(orbit).run(stopping)

    assert [call.args[0] for call in stopping.wait.call_args_list] == [0, 0, CHECK_SECONDS]
    assert OutboxEntry.objects.filter(key__startswith="settled:").count() == 3


def record_without_order(outcome: str) -> None:
    RECORDED.append(0)


def test_a_follower_with_the_wrong_parameters_fails_and_is_not_skipped(orbit: InMemoryOrbit) -> None:
    charged = task(on_settled=task(record_without_order))(charge).enqueue(order=1)
    orbit.run_pending()

    settle(orbit, charged.id)
    orbit.run_pending()

    assert [one.handler for one in orbit.list_tasks() if one.state == "FAILED"] == [f"{__name__}.record_without_order"]
