"""What a result says, to the caller and inside the worker, with and without the outbox."""

from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import Any
from uuid import uuid4

import pytest
from django.tasks.signals import task_enqueued
from django.test import override_settings
from django.utils import timezone

from orbit_sdk import InvalidRequest, SubmitTask
from orbit_sdk.contrib.django import compat
from orbit_sdk.contrib.django.compat import task_backends
from orbit_sdk.contrib.django.defining.task import OrbitTask, OrbitTaskCanceled, OrbitTaskFailed
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.states import EventType, TaskState
from orbit_sdk.testing import InMemoryOrbit, orbit_in_memory
from tests.support.sdk.backend import fresh_tasks, sent, settings_of

pytestmark = pytest.mark.django_db
seen: list[Any] = []  # the result that each attempt was given, and its errors at that moment


@pytest.fixture(params=["outbox", "direct"])
def orbit(request: pytest.FixtureRequest) -> Iterator[InMemoryOrbit]:
    options = {"SUBMIT_SECONDS": 5} if request.param == "direct" else {}
    with orbit_in_memory() as orbit, override_settings(TASKS=settings_of(**options)):
        fresh_tasks()
        seen.clear()
        yield orbit


def fail_first(context: Any, failures: int, value: Any = None) -> Any:
    seen.append((context.task_result, list(context.task_result.errors)))
    if context.attempt <= failures:
        raise ValueError(f"failure {context.attempt}")
    return value


@pytest.fixture
def task(orbit: InMemoryOrbit, monkeypatch: pytest.MonkeyPatch) -> Any:
    """`fail_first` as a task on the backend of this test."""
    options = {"priority": 0, "backend": "default", "queue_name": "default", "run_after": None}
    made = OrbitTask(func=fail_first, takes_context=True, retry=3, **options)
    monkeypatch.setitem(globals(), "fail_first", made)  # as the decorator would: results find a task by its path
    return made


def run_attempts(orbit: InMemoryOrbit, result: Any, count: int) -> None:
    for _ in range(count):
        orbit.advance(120)
        orbit.run_pending()
    result.refresh()


def messages(errors: list[Any]) -> list[str]:
    return [error.traceback.splitlines()[-1] for error in errors]


@pytest.mark.smoke
@pytest.mark.parametrize(("failures", "status"), [(2, "SUCCESSFUL"), (3, "FAILED")])
def test_each_failed_attempt_has_one_error(orbit: InMemoryOrbit, task: Any, failures: int, status: str) -> None:
    result = task.enqueue(failures)
    expected = [f"ValueError: failure {number}" for number in range(1, failures + 1)]

    run_attempts(orbit, result, 1)
    assert (result.status, messages(result.errors)) == ("READY", expected[:1])
    run_attempts(orbit, result, 2)

    assert (result.status, result.attempts, messages(result.errors)) == (status, 3, expected)
    assert {error.exception_class for error in result.errors} == {ValueError}
    assert result.started_at < result.last_attempted_at <= result.finished_at
    assert [messages(errors) for _, errors in seen] == [[], expected[:1], expected[:2]]
    assert seen[-1][0].started_at == result.started_at


def test_a_lost_worker_counts_as_a_failed_attempt(orbit: InMemoryOrbit, task: Any) -> None:
    result = task.enqueue(0)
    row = orbit.store.task(sent(orbit, result))
    orbit.store.start(row)
    orbit.store.lose_worker(row)
    run_attempts(orbit, result, 1)

    assert (result.status, [error.exception_class for error in result.errors]) == ("SUCCESSFUL", [OrbitTaskFailed])


@pytest.mark.parametrize(
    ("state", "seconds", "text"),
    [
        ("LOST", 1, "Attempt 1 was lost: "),
        ("LOST", 35, "Attempt 1 exceeded its timeout of 30 s, and the worker "),
        ("CANCELED", 31, "Attempt 1 exceeded its timeout of 30 s and was stopped."),
    ],
)
def test_an_error_says_whether_its_attempt_timed_out(
    orbit: InMemoryOrbit, task: Any, state: str, seconds: int, text: str
) -> None:
    result = task.using(timeout=30).enqueue(0)
    row = orbit.store.task(sent(orbit, result))
    orbit.store.start(row)
    orbit.advance(seconds)
    orbit.store.end_attempt(row, state)
    orbit.store.move(row, TaskState.SCHEDULED, EventType.RETRY_SCHEDULED)
    run_attempts(orbit, result, 1)

    for errors in (result.errors, seen[0][1]):
        assert [message[: len(text)] for message in messages(errors)] == [text]


def test_a_cancel_before_a_retry_keeps_the_error_of_the_attempt(orbit: InMemoryOrbit, task: Any) -> None:
    result = task.enqueue(3)
    run_attempts(orbit, result, 1)
    orbit.advance(0.1)
    orbit.cancel_task(result.metadata["task_id"], result.metadata["revision"])
    result.refresh()

    assert [error.exception_class for error in result.errors] == [ValueError, OrbitTaskCanceled]


@pytest.mark.parametrize("use_tz", [True, False])
def test_the_time_and_options_of_the_enqueue_are_kept(orbit: InMemoryOrbit, task: Any, use_tz: bool) -> None:
    with override_settings(USE_TZ=use_tz, TIME_ZONE="Asia/Shanghai"):
        run_after = timezone.now() + timedelta(minutes=1)
        options = {"run_after": run_after, "queue_name": "email", "priority": -3, "retry": 2, "resource_key": "disk"}
        result = task.using(**options).enqueue(0)
        enqueued_at = result.enqueued_at
        orbit.run_pending()
        run_attempts(orbit, result, 1)

    for found in (result, seen[0][0]):
        assert {name: getattr(found.task, name) for name in options} == options
        assert (found.id, found.enqueued_at) == (result.id, enqueued_at)
        assert found.enqueued_at <= found.started_at <= found.last_attempted_at
    assert timezone.is_aware(result.finished_at) == use_tz


def test_a_result_can_be_read_after_its_queue_has_left_the_settings(orbit: InMemoryOrbit, task: Any) -> None:
    result = fresh_tasks().add.using(queue_name="email").enqueue(1)
    task_backends["default"].queues = {"default"}

    assert task_backends["default"].get_result(result.id).args == [1]


def test_arguments_arrive_with_their_types_or_are_refused(orbit: InMemoryOrbit, task: Any) -> None:
    value = {"z": [1.0, -0.0, 1e22, 0.1, 2**70, True, None], "a": "\x00é😀"}
    result = task.enqueue(0, value=value)
    run_attempts(orbit, result, 1)

    assert repr(seen[0][0].kwargs["value"]) == repr(value)
    for wrong in ({1: "a"}, float("nan"), "\ud800"):
        with pytest.raises(InvalidRequest):
            task.enqueue(0, wrong)
    with pytest.raises(TypeError):
        task.enqueue(0, datetime.max)  # noqa: DTZ901 (any datetime)
    assert len(list(orbit.list_tasks())) == 1
    assert not OutboxEntry.objects.filter(state="PENDING").exists()


def test_foreign_ids_do_not_exist(orbit: InMemoryOrbit) -> None:
    of_an_app = orbit.submit_task("k", SubmitTask(queue="default", handler="greet", payload={"args": []})).task_id

    for result_id in (None, 7, uuid4(), str(uuid4()), uuid4().hex, "Zx" * 16, "f" * 32 + "\n", of_an_app):
        with pytest.raises(compat.TaskResultDoesNotExist):
            task_backends["default"].get_result(result_id)


def test_a_failing_receiver_does_not_fail_the_enqueue(orbit: InMemoryOrbit, task: Any) -> None:
    def broken(**kwargs: Any) -> None:
        raise RuntimeError("in a receiver")

    task_enqueued.connect(broken)
    try:
        result = task.enqueue(0, "done")
    finally:
        task_enqueued.disconnect(broken)
    run_attempts(orbit, result, 1)

    assert result.return_value == "done"


def test_a_result_of_an_alias_with_another_connection_does_not_exist(no_orbit: None) -> None:
    with override_settings(TASKS={**settings_of(), "other": settings_of(URL="http://127.0.0.1:1")["default"]}):
        result = fresh_tasks().add.using(backend="other").enqueue(1)

        assert task_backends["other"].get_result(result.id).backend == "other"
        with pytest.raises(compat.TaskResultDoesNotExist, match="other"):
            task_backends["default"].get_result(result.id)


def test_a_test_finds_the_result_of_a_task_that_a_view_enqueued(orbit: InMemoryOrbit, task: Any) -> None:
    task.enqueue(0, "earlier")
    task.enqueue(0, "sent")
    orbit.run_pending()

    newest = next(orbit.list_tasks(handler=task.module_path))

    assert task.get_result(newest.task_id).return_value == "sent"
