"""Tasks, keys and settings from earlier releases keep working with the `TASKS` backend."""

from collections.abc import Iterator
from typing import Any

import pytest
from django.conf import settings
from django.core.checks import Error, Warning
from django.test import override_settings

from orbit_sdk import IdempotencyConflict, OutcomeUnknown, SubmitTask
from orbit_sdk.contrib.django.compat import task_backends
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.worker.task_worker import ProjectTasks
from orbit_sdk.testing import InMemoryOrbit, orbit_in_memory
from orbit_sdk.worker.handling.handlers import Handlers
from tests.support.sdk.backend import fresh_tasks, settings_of

KEY = "order-1"


@pytest.fixture
def orbit() -> Iterator[InMemoryOrbit]:
    with orbit_in_memory() as orbit, override_settings(TASKS=settings_of()):
        yield orbit


def earlier_submission(**more: Any) -> SubmitTask:
    """`add.using(priority=57).enqueue(1, b=0.5)` as earlier releases sent it. Through the outbox, it had an `id`."""
    payload = {**more, "args": [1], "kwargs": {"b": 0.5}, "priority": 57}
    return SubmitTask(queue="default", handler="tests.sdk.contrib.tasks.add", payload=payload, priority=5)


def repeat(first: int = 1) -> Any:
    return fresh_tasks().add.using(key=KEY, priority=57).enqueue(first, b=0.5)


def run(orbit: InMemoryOrbit) -> int:
    handlers = Handlers()
    ProjectTasks().register(handlers)
    return orbit.run_pending(handlers)


@pytest.mark.django_db
def test_a_task_that_was_submitted_directly_runs_and_has_a_result(orbit: InMemoryOrbit) -> None:
    add = fresh_tasks().add
    accepted = orbit.submit_task(KEY, earlier_submission())
    orbit.run_pending()
    result = add.get_result(accepted.task_id).wait(timeout=0)

    assert (result.id, result.return_value, result.task.priority) == (accepted.task_id, 1.5, 57)
    assert result.enqueued_at == accepted.receipt.created_at


@pytest.mark.django_db
def test_the_key_of_an_earlier_outbox_entry_is_the_same_task(orbit: InMemoryOrbit) -> None:
    outbox.submit(KEY, earlier_submission(id=outbox.reference_of(KEY)))

    assert repeat().id == outbox.reference_of(KEY)
    assert OutboxEntry.objects.count() == 1
    with pytest.raises(outbox.OutboxConflict):
        repeat(2)


@pytest.mark.django_db
@pytest.mark.parametrize(("first", "status"), [(1, "SUCCESSFUL"), (2, "FAILED")])
def test_the_relay_accepts_an_earlier_key_for_the_same_call_only(orbit: InMemoryOrbit, first: int, status: str) -> None:
    orbit.submit_task(KEY, earlier_submission())
    result = repeat(first)

    assert orbit.run_pending() == 1
    result.refresh()
    assert result.status == status
    assert len(list(orbit.list_tasks())) == 1


@pytest.mark.parametrize("more", [{}, {"id": outbox.reference_of(KEY)}])
def test_an_earlier_key_is_the_same_task_without_the_outbox(more: dict[str, str]) -> None:
    orbit = InMemoryOrbit(queues=["default", "email"])
    accepted = orbit.submit_task(KEY, earlier_submission(**more))
    with override_settings(TASKS=settings_of(CLIENT=orbit)):
        assert repeat().id == accepted.task_id
        with pytest.raises(IdempotencyConflict):
            repeat(2)

    assert len(list(orbit.list_tasks())) == 1


def test_with_a_client_in_the_options_no_database_is_used() -> None:
    orbit = InMemoryOrbit(queues=["default", "email"])
    with override_settings(TASKS=settings_of(CLIENT=orbit)):
        orbit.lose_next_answer()
        result = fresh_tasks().add.enqueue(1, 2)
        assert [task.task_id for task in orbit.list_tasks()] == [result.id]
        assert run(orbit) == 1
        result.refresh()

        assert result.return_value == 3
        assert list(task_backends["default"].check()) == []


def test_submit_seconds_limits_the_retries_of_a_submission(orbit: InMemoryOrbit) -> None:
    with override_settings(TASKS=settings_of(SUBMIT_SECONDS=0)):
        orbit.lose_next_answer()
        with pytest.raises(OutcomeUnknown):
            fresh_tasks().add.enqueue(1)


@pytest.mark.parametrize("seconds", [-1, "soon", None, float("nan")])
def test_the_check_refuses_wrong_submit_seconds(orbit: InMemoryOrbit, seconds: Any) -> None:
    with override_settings(TASKS=settings_of(SUBMIT_SECONDS=seconds)):
        (found,) = task_backends["default"].check()

    assert isinstance(found, Error) and "SUBMIT_SECONDS must be" in found.msg


def test_a_project_without_the_app_submits_directly_and_is_warned(orbit: InMemoryOrbit) -> None:
    others = [name for name in settings.INSTALLED_APPS if name.startswith("django.contrib.contenttypes")]
    with override_settings(INSTALLED_APPS=others):
        add = fresh_tasks().add
        result = add.get_result(add.enqueue(1).id)
        (found,) = task_backends["default"].check()

    assert orbit.get_task(result.id).payload == {"args": [1], "kwargs": {}, "priority": 0}
    assert isinstance(found, Warning) and "INSTALLED_APPS" in found.msg
