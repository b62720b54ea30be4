"""The `TASKS` backend against the reference of `django.tasks`: enqueued into the project's database, run on an Orbit in
memory."""

import asyncio
import logging
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from asgiref.sync import sync_to_async
from django.core.checks import Error, Warning, run_checks
from django.core.management import call_command
from django.core.management.base import CommandError
from django.db import connection, transaction
from django.tasks.exceptions import TaskResultMismatch
from django.tasks.signals import task_enqueued, task_finished, task_started
from django.test import override_settings

from orbit_sdk import ApiError, InvalidRequest, Policy, SubmitTask, TaskState, WaitTimeout
from orbit_sdk.contract.limits import RESULT_BYTES_MAX
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.compat import InvalidTaskError, TaskResultDoesNotExist, task_backends
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import OutboxConflict
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.relay import Relay
from orbit_sdk.contrib.django.server.connection import needs_development_node
from orbit_sdk.contrib.django.tasks import OrbitTaskCanceled, OrbitTaskExpired, OrbitTaskFailed
from orbit_sdk.contrib.django.worker.admin_mail import UnknownTasks
from orbit_sdk.contrib.django.worker.task_worker import ProjectTasks
from orbit_sdk.testing import InMemoryOrbit, orbit_in_memory
from tests.support.in_turn import in_turn
from tests.support.sdk.backend import fresh_tasks, sent, settings_of

pytestmark = pytest.mark.django_db


@pytest.fixture
def policy() -> str:
    return "AGED"


@pytest.fixture
def orbit(policy: str) -> Iterator[InMemoryOrbit]:
    with orbit_in_memory(policy=policy) as orbit, override_settings(TASKS=settings_of()):
        yield orbit


def finished(orbit: InMemoryOrbit, result: Any) -> Any:
    orbit.run_pending()
    result.refresh()
    return result


def settle(orbit: InMemoryOrbit, result: Any, decision: str, value: Any) -> None:
    """The outcome is lost, and a person says what it was."""
    orbit.become_unknown(sent(orbit, result))
    result.refresh()
    orbit.reconcile_task(result.metadata["task_id"], result.metadata["revision"], decision, "seen", result=value)


@pytest.fixture
def tasks(orbit: InMemoryOrbit) -> Any:
    return fresh_tasks()


# -- Enqueueing


@pytest.mark.smoke
def test_a_task_is_enqueued_and_its_result_comes_back(orbit: InMemoryOrbit, tasks: Any) -> None:
    result = tasks.add.enqueue(1, b=2)

    assert (result.status, result.args, result.kwargs, result.backend) == ("READY", [1], {"b": 2}, "default")
    assert (result.attempts, result.metadata["orbit_state"]) == (0, "PENDING")
    assert result.enqueued_at is not None
    assert result.started_at is None and result.finished_at is None
    with pytest.raises(ValueError, match="not finished"):
        _ = result.return_value

    assert orbit.run_pending() == 1
    result.refresh()

    assert (result.status, result.return_value, result.attempts) == ("SUCCESSFUL", 3, 1)
    assert result.is_finished
    assert result.started_at is not None and result.finished_at is not None
    assert result.last_attempted_at is not None


@pytest.mark.django_db(transaction=True)  # they use the database in another thread
async def test_the_coroutine_forms(orbit: InMemoryOrbit, tasks: Any) -> None:
    result = await tasks.add.aenqueue(1, 2)
    assert await sync_to_async(orbit.run_pending)() == 1
    await result.arefresh()
    again = await tasks.add.aget_result(result.id)

    assert result.return_value == again.return_value == 3


@pytest.mark.django_db(transaction=True)
async def test_waiting_in_a_coroutine_leaves_the_database_thread_free(orbit: InMemoryOrbit, tasks: Any) -> None:
    result = await tasks.add.aenqueue(1, 2)
    with pytest.raises(WaitTimeout):
        await result.wait_async(timeout=0.05)

    waited, _ = await asyncio.gather(result.wait_async(timeout=30), sync_to_async(orbit.run_pending)())

    assert waited is result and result.return_value == 3


def test_the_return_value_of_a_canceled_task_says_why_there_is_none(orbit: InMemoryOrbit, tasks: Any) -> None:
    result = tasks.add.enqueue(1, 2)
    result.cancel()

    with pytest.raises(ValueError, match="Task failed: it was canceled"):
        _ = finished(orbit, result).return_value


def test_a_replayed_result_leads_to_the_new_task(orbit: InMemoryOrbit, tasks: Any) -> None:
    result = tasks.add.enqueue(1, 2)
    orbit.become_unknown(result.id)
    orbit.reconcile_task(result.id, orbit.get_task(result.id).revision, "FAILED", "It did not run.")
    orbit.replay_task("again", result.id)

    replay_id = finished(orbit, result).metadata["replayed_as"]

    assert tasks.add.get_result(replay_id).return_value == 3


@pytest.mark.smoke
def test_coroutine_tasks_run(orbit: InMemoryOrbit, tasks: Any) -> None:
    assert finished(orbit, tasks.wait.enqueue(7)).return_value == 7


def test_the_context_is_given_to_a_task_that_takes_it(orbit: InMemoryOrbit, tasks: Any) -> None:
    result = finished(orbit, tasks.with_context.enqueue(5))

    assert result.return_value == [1, result.id, "RUNNING", 5]


def test_arguments_are_normalised_to_json(orbit: InMemoryOrbit, tasks: Any) -> None:
    result = tasks.send.enqueue(("a", b"bytes"))

    assert result.args == [["a", "bytes"]]
    with pytest.raises(TypeError):
        tasks.send.enqueue(object())
    assert OutboxEntry.objects.count() == 1


@pytest.mark.parametrize("policy", ["STRICT", "AGED"])
def test_queue_and_priority_reach_orbit(orbit: InMemoryOrbit, tasks: Any) -> None:
    result = tasks.send.enqueue("a@b.com")
    row = orbit.get_task(sent(orbit, result))

    assert row.queue_id == orbit.credentials.queue_id("email")
    assert row.priority == 7
    assert row.handler == "tests.sdk.contrib.tasks.send"
    assert tasks.send.get_result(result.id).task.priority == 57


@in_turn(
    ("changes", "complaint"),
    [
        *(({"priority": priority}, "priority") for priority in (-101, 101, 1.5)),
        ({"run_after": datetime(2030, 1, 1)}, "aware"),  # noqa: DTZ001 (that is the point)
        ({"run_after": datetime.now(UTC) + timedelta(days=3651)}, "3,650 days"),
        ({"key": "with blank"}, "key"),
    ],
)
def test_options_that_orbit_cannot_take_are_refused(tasks: Any, changes: dict[str, Any], complaint: str) -> None:
    with pytest.raises(InvalidTaskError, match=complaint):
        tasks.add.using(**changes)


def test_run_after_defers(orbit: InMemoryOrbit, tasks: Any) -> None:
    result = tasks.add.using(run_after=datetime.now(UTC) + timedelta(minutes=1)).enqueue(1)
    sent(orbit, result)

    assert (result.status, result.metadata["orbit_state"]) == ("READY", "SCHEDULED")
    assert orbit.run_pending() == 0
    orbit.advance(61)
    assert orbit.run_pending() == 1


def test_a_local_function_is_no_task(orbit: InMemoryOrbit) -> None:
    from django.tasks import task

    def local() -> None: ...

    with pytest.raises(InvalidTaskError, match="module level"):
        task(local)


def test_a_key_makes_one_task_of_many_enqueues(orbit: InMemoryOrbit, tasks: Any) -> None:
    keyed = tasks.add.using(key="order-1", resource_key="disk")

    assert keyed.enqueue(1).id == keyed.enqueue(1).id != tasks.add.enqueue(1).id
    assert orbit.get_task(sent(orbit, keyed.enqueue(1))).resource_key == "disk"
    assert OutboxEntry.objects.count() == 2
    with pytest.raises(OutboxConflict):
        keyed.enqueue(2)


def test_a_conflict_after_the_entry_was_pruned_points_to_the_earlier_task(orbit: InMemoryOrbit, tasks: Any) -> None:
    keyed = tasks.add.using(key="order-1")
    first = finished(orbit, keyed.enqueue(1))
    Relay(orbit).prune_sent(datetime.now(UTC) + timedelta(days=1))

    second = finished(orbit, keyed.enqueue(2))

    assert (second.id, second.status) == (first.id, "FAILED")
    assert second.errors[0].traceback.endswith(f"orbit task show {first.id}")
    earlier = orbit.get_task(first.id)
    assert (earlier.state, earlier.payload["args"]) == (TaskState.SUCCEEDED, [1])


@pytest.mark.django_db(transaction=True)
def test_a_task_exists_if_and_only_if_the_transaction_commits(orbit: InMemoryOrbit, tasks: Any) -> None:
    with pytest.raises(RuntimeError), transaction.atomic():
        tasks.add.enqueue(1)
        raise RuntimeError
    with transaction.atomic():
        kept = tasks.add.enqueue(2)
        with pytest.raises(transaction.TransactionManagementError):
            kept.wait(timeout=0)

    assert orbit.run_pending() == 1
    assert kept.wait(timeout=0).return_value == 2


def test_enqueue_asks_nobody_and_writes_one_row(orbit: InMemoryOrbit, tasks: Any) -> None:
    """A request of the web must not hang while Orbit is down."""
    orbit.lose_next_answer(took_effect=False)
    statements: list[str] = []
    with connection.execute_wrapper(lambda run, sql, *rest: statements.append(sql) or run(sql, *rest)):
        tasks.add.enqueue(1)

    assert [sql.split()[0] for sql in statements] == ["INSERT"]
    assert orbit.faults.lost_answers == [False]  # nothing was asked


@pytest.mark.django_db(transaction=True)
def test_a_result_can_be_read_and_waited_for_before_orbit_has_the_task(orbit: InMemoryOrbit, tasks: Any) -> None:
    result = tasks.add.enqueue(1)
    again = tasks.add.get_result(result.id)

    assert (again.status, again.args, again.metadata) == ("READY", [1], {"orbit_state": "PENDING"})
    with pytest.raises(WaitTimeout, match="manage.py orbit"):
        again.wait(timeout=0)


@pytest.mark.django_db(transaction=True)
def test_a_timeout_includes_the_time_in_the_outbox(
    orbit: InMemoryOrbit, tasks: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    result = tasks.add.enqueue(1)
    Relay(orbit).run_once()
    task_id = OutboxEntry.objects.get().task_id
    monkeypatch.setattr(outbox, "wait_until_sent", lambda reference, timeout: (task_id, 0.0))  # No time is left.

    with pytest.raises(WaitTimeout, match="is still READY after 5 s"):
        result.wait(timeout=5)


@pytest.mark.django_db(transaction=True)
def test_a_refused_entry_is_failed_and_says_why(
    orbit: InMemoryOrbit, tasks: Any, caplog: pytest.LogCaptureFixture
) -> None:
    result = tasks.add.enqueue(1)
    OutboxEntry.objects.update(request=OutboxEntry.objects.get().request.replace('"priority":1,', '"priority":99,', 1))
    Relay(orbit).run_once()
    with pytest.raises(ApiError, match="priority"):
        result.wait()

    assert result == tasks.add.get_result(result.id)
    assert (result.status, result.metadata["orbit_state"]) == ("FAILED", "REFUSED")
    (error,) = result.errors
    assert error.exception_class is OrbitTaskFailed and "INVALID_ARGUMENT" in error.traceback
    assert result.finished_at is not None
    assert "INVALID_ARGUMENT" in result.metadata["refusal"]
    assert [record.levelno for record in caplog.records if "refused" in record.message] == [logging.ERROR]


def test_retry_is_a_number_of_attempts(orbit: InMemoryOrbit, tasks: Any) -> None:
    result = tasks.flaky.enqueue()
    for _ in range(3):
        orbit.run_pending()
        orbit.advance(120)
    result.refresh()

    assert (result.status, result.attempts) == ("FAILED", 3)


# -- Results


def test_a_failure_names_the_exception(orbit: InMemoryOrbit, tasks: Any) -> None:
    result = finished(orbit, tasks.fail.enqueue())

    (error,) = result.errors
    assert error.exception_class is tasks.Broken
    assert "on purpose" in error.traceback
    with pytest.raises(ValueError, match="failed"):
        _ = result.return_value


@in_turn(
    ("state", "status", "exceptions"),
    [
        *((state, "READY", []) for state in ("SCHEDULED", "READY", "RESERVED")),
        *((state, "RUNNING", []) for state in ("RUNNING", "UNKNOWN")),
        ("SUCCEEDED", "SUCCESSFUL", []),
        ("FAILED", "FAILED", [OrbitTaskFailed]),
        ("CANCELED", "FAILED", [OrbitTaskCanceled]),
        ("EXPIRED", "FAILED", [OrbitTaskExpired]),
    ],
)
def test_every_state_has_its_status_and_unknown_is_never_an_end(
    orbit: InMemoryOrbit, tasks: Any, state: str, status: str, exceptions: list[type]
) -> None:
    result = tasks.add.enqueue(1)
    row = orbit.store.tasks[sent(orbit, result)]
    row.state = TaskState(state)
    row.available_at += timedelta(minutes=1)  # else it would come due at once
    result.refresh()

    assert (result.status, result.metadata["orbit_state"]) == (status, state)
    assert result.is_finished == (state in ("SUCCEEDED", "FAILED", "CANCELED", "EXPIRED"))
    assert [error.exception_class for error in result.errors] == exceptions


@in_turn("result_id", ["", "unknown", "f" * 32, "../x"])
def test_a_result_that_does_not_exist(orbit: InMemoryOrbit, result_id: str) -> None:
    with pytest.raises(TaskResultDoesNotExist):
        task_backends["default"].get_result(result_id)


def test_a_task_can_be_submitted_by_name_as_the_guide_to_plans_does(orbit: InMemoryOrbit, tasks: Any) -> None:
    request = SubmitTask("default", tasks.add.module_path, {"args": [4711], "kwargs": {}, "priority": 0})
    task_id = orbit.submit_task("k", request).task_id

    assert orbit.run_pending() == 1
    assert tasks.add.get_result(task_id).return_value == 4711


@pytest.mark.parametrize("handler", ["no.such.module", "os.path.join"])
def test_a_task_of_somebody_else_is_no_result(orbit: InMemoryOrbit, handler: str) -> None:
    payload = {"id": "0", "args": [], "kwargs": {}, "priority": 0}
    outbox.submit("k", SubmitTask(queue="default", handler=handler, payload=payload))

    with pytest.raises(TaskResultDoesNotExist):
        task_backends["default"].get_result(outbox.reference_of("k"))


def test_the_result_of_another_task_does_not_match(orbit: InMemoryOrbit, tasks: Any) -> None:
    with pytest.raises(TaskResultMismatch):
        tasks.send.get_result(tasks.add.enqueue(1).id)


def test_signals_are_sent(orbit: InMemoryOrbit, tasks: Any) -> None:
    names = {task_enqueued: "enqueued", task_started: "started", task_finished: "finished"}
    seen: list[str] = []

    def receive(signal: Any, task_result: Any, **kwargs: Any) -> None:
        seen.append(f"{names[signal]} {task_result.status}")

    for signal in names:
        signal.connect(receive, sender=OrbitBackend)  # weakly: for as long as this test lasts
    tasks.add.enqueue(1)
    tasks.fail.enqueue()
    orbit.run_pending()

    assert seen[:2] == ["enqueued READY"] * 2
    assert seen[2:] == ["started RUNNING", "finished SUCCESSFUL", "started RUNNING", "finished FAILED"]


# -- What an operator settled


def test_the_project_is_notified_of_what_an_operator_settled(orbit: InMemoryOrbit, tasks: Any) -> None:
    settle(orbit, tasks.charge.enqueue(4711), "SUCCEEDED", None)
    settle(orbit, tasks.charge.enqueue(4712), "RETRY", None)

    assert orbit.run_pending() == 2  # the second charge, and who hears of the first
    heard = OutboxEntry.objects.get(key__startswith="settled:")
    assert tasks.charge_settled.get_result(outbox.reference_of(heard.key)).return_value == [4711, "SUCCEEDED"]
    assert orbit.run_pending() == 0


@pytest.mark.parametrize(
    ("name", "argument", "decision", "result", "heard"),
    [
        ("refund", 4711, "SUCCEEDED", {"receipt": "R-77"}, [4711, "SUCCEEDED", {"receipt": "R-77"}]),
        ("refund", 4711, "FAILED", None, [4711, "FAILED", None]),
        ("charge", 4711, "SUCCEEDED", "R-77", [4711, "SUCCEEDED"]),
        ("report", "mine", "SUCCEEDED", "R-77", ["mine", "SUCCEEDED"]),
    ],
)
def test_a_follower_with_a_free_result_parameter_receives_the_result(
    orbit: InMemoryOrbit, tasks: Any, name: str, argument: Any, decision: str, result: Any, heard: list[Any]
) -> None:
    settle(orbit, getattr(tasks, name).enqueue(argument), decision, result)

    assert orbit.run_pending() == 1
    entry = OutboxEntry.objects.get(key__startswith="settled:")
    assert getattr(tasks, f"{name}_settled").get_result(outbox.reference_of(entry.key)).return_value == heard


def test_a_result_that_is_too_large_to_pass_on_does_not_hold_up_the_next(
    orbit: InMemoryOrbit, tasks: Any, caplog: pytest.LogCaptureFixture
) -> None:
    settle(orbit, tasks.refund.enqueue(1), "SUCCEEDED", "x" * (RESULT_BYTES_MAX - 2))
    settle(orbit, tasks.refund.enqueue(2), "SUCCEEDED", "R-77")

    assert orbit.run_pending() == 1
    (error,) = [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]
    assert "refund_settled cannot be enqueued and is skipped: task.payload" in error


def test_the_log_names_an_unknown_task_and_its_page(
    orbit: InMemoryOrbit, tasks: Any, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    settle(orbit, tasks.charge.enqueue(4711), "FAILED", None)  # nobody needs to look any more
    task_id = sent(orbit, result := tasks.charge.enqueue(4712))
    orbit.become_unknown(task_id)
    with monkeypatch.context() as patch:
        patch.setattr("orbit_sdk.client.in_memory.orbit", None)  # Treat it as a server, which has an admin site.
        UnknownTasks(orbit).check()

    (line,) = [record.getMessage() for record in caplog.records if record.name == "orbit_sdk.settled"]
    assert result.task.module_path in line
    assert line.endswith(f"/admin/tasks_app/task/{task_id}/change/")


# -- An App in the same project


def test_an_app_shares_the_outbox_and_the_worker(orbit: InMemoryOrbit, tasks: Any) -> None:
    handle = tasks.greet.delay("a")
    assert [entry.state for entry in OutboxEntry.objects.all()] == ["PENDING"]
    with pytest.raises(transaction.TransactionManagementError):
        handle.get(timeout=1)

    assert orbit.run_pending() == 1
    assert (handle.get(timeout=1), handle.state) == ("hello a", "SUCCEEDED")


@pytest.mark.django_db(transaction=True)
def test_a_wait_for_a_task_that_was_rolled_back_does_not_blame_the_relay(orbit: InMemoryOrbit, tasks: Any) -> None:
    with transaction.atomic():
        handle = tasks.greet.delay("a")
        transaction.set_rollback(True)

    with pytest.raises(WaitTimeout, match=r"not in the outbox .* may have been rolled back"):
        handle.get(timeout=0)


@in_turn("key", ["", "with blank"])
def test_an_app_writes_nothing_under_a_key_that_orbit_would_refuse(tasks: Any, key: str) -> None:
    with pytest.raises(InvalidRequest, match="key"):
        tasks.greet.apply_async(("a",), key=key)

    assert not OutboxEntry.objects.exists()


# -- Tests of a project, on Django's own backends


@pytest.mark.parametrize("name", ["immediate.ImmediateBackend", "dummy.DummyBackend"])
def test_other_backends_take_our_options(name: str) -> None:
    with override_settings(TASKS=settings_of(f"django.tasks.backends.{name}")):
        result = fresh_tasks().charge.using(key="order-1").enqueue(4711)

    assert result.args == [4711]


# -- Set-up


def findings(**options: Any) -> list[Any]:
    with override_settings(TASKS=settings_of(**options)):
        fresh_tasks()
        return [found for found in run_checks(include_deployment_checks=True) if str(found.id).startswith("orbit_sdk")]


def test_the_system_check_finds_a_wrong_set_up(no_orbit: None) -> None:
    """`manage.py check` does, and not the first customer."""
    (missing,) = findings()
    assert isinstance(missing, Warning) and "ORBIT_CREDENTIALS_FILE" in missing.msg

    unreadable, *_ = findings(URL="http://127.0.0.1:1", CREDENTIALS_FILE="/no/such/file")
    assert "/no/such/file" in unreadable.msg

    wrong = [found.msg for found in findings(POLICY="FIFO", SECONDS=3) if isinstance(found, Error)]
    assert ["unknown OPTIONS: SECONDS" in wrong[0], "FIFO" in wrong[1]] == [True, True]


def test_the_system_check_finds_a_task_that_no_worker_would_run(no_orbit: None) -> None:
    with override_settings(TASKS=settings_of()):
        module = fresh_tasks()
        object.__setattr__(module.charge, "on_settled", "shop.tasks.misspelt")
        errors = [found.msg for found in run_checks() if found.id == "orbit_sdk.E002"]

    assert len(errors) == 1 and "misspelt" in errors[0]


def test_the_command_says_what_is_missing(no_orbit: None) -> None:
    with override_settings(TASKS=settings_of()), pytest.raises(CommandError, match="URL and CREDENTIALS_FILE"):
        call_command("orbit")


@pytest.mark.parametrize(
    ("variables", "options", "files", "is_needed"),
    [
        ({}, {}, [], True),
        ({}, {}, ["credentials.json", "secret-key"], True),
        ({}, {}, ["credentials.json"], False),  # The project keeps a file of its own there.
        ({}, {"URL": "http://127.0.0.1:1"}, [], False),
        ({"ORBIT_URL": "http://127.0.0.1:1"}, {}, [], False),
        ({"ORBIT_CREDENTIALS_FILE": "other.json"}, {}, [], False),
    ],
)
def test_naming_the_development_credentials_does_not_configure_another_server(
    no_orbit, monkeypatch, tmp_path, variables, options, files, is_needed
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / ".orbit").mkdir()
    for name in files:
        (tmp_path / ".orbit" / name).touch()
    for name, value in {"ORBIT_CREDENTIALS_FILE": ".orbit/credentials.json", **variables}.items():
        monkeypatch.setenv(name, value)

    with override_settings(BASE_DIR=tmp_path):
        assert needs_development_node(options) is is_needed


def test_a_worker_serves_all_queues_and_tasks_of_the_project(orbit: InMemoryOrbit, tasks: Any) -> None:
    project = ProjectTasks()

    assert project.queues == ["default", "email"]
    assert {"add", "send", "charge"} <= {path.rpartition(".")[2] for path in project.tasks}
    assert project.names_with("on_settled")


def test_the_policy_may_be_in_any_letter_case(no_orbit: None) -> None:
    assert not [found for found in findings(POLICY=" strict") if isinstance(found, Error)]
    with override_settings(TASKS=settings_of(POLICY=" strict")):
        assert task_backends["default"].policy is Policy.STRICT


def test_a_blank_token_counts_as_not_set(no_orbit: None, monkeypatch: pytest.MonkeyPatch) -> None:
    unset = findings()
    monkeypatch.setenv("ORBIT_TOKEN", "\r")

    assert findings() == unset


def test_the_policy_may_be_given(orbit: InMemoryOrbit) -> None:
    with override_settings(TASKS=settings_of(POLICY="STRICT")):
        assert task_backends["default"].policy is Policy.STRICT
