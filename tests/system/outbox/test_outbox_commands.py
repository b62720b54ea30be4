"""Cancels and signals of Django results and App handles, delivered by the SDK's relay and by the node's."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any
from unittest.mock import Mock

import pytest
from asgiref.sync import async_to_sync
from django.db import transaction
from django.db.backends.utils import CursorWrapper
from django.test import override_settings
from django.utils import timezone

from orbit_project.config.setting_values import OutboxConfig
from orbit_project.serving import outboxes as node_relay
from orbit_sdk import AlreadyExists, ApiError, FailedPrecondition, InvalidRequest, SubmitTask
from orbit_sdk.contract.outbox.rows import Answer
from orbit_sdk.contrib.django import relay
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.outbox.controls import OutboxControl
from orbit_sdk.contrib.django.tasks import OrbitTaskCanceled
from orbit_sdk.testing import InMemoryOrbit, orbit_in_memory
from tasks_app import errors
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.models import Event, Namespace, Task
from tests.support.sdk.backend import fresh_tasks, settings_of
from tests.support.sdk.relays import collected_database, intercept
from tests.tasks_app.factories import make_tenant

pytestmark = [pytest.mark.database, pytest.mark.usefixtures("transactional_db"), pytest.mark.each_engine]


@dataclass
class World:
    """A relay and the Orbit behind it. The project's own processes have no credentials."""

    send: Callable[[], object]
    states: Callable[[], list[str]]
    signals: Callable[[], list[str]]


@pytest.fixture(autouse=True)
def tasks() -> Iterator[Any]:
    with override_settings(TASKS=settings_of()):
        yield fresh_tasks()


@pytest.fixture(params=["sdk", "node"])
def world(request: pytest.FixtureRequest) -> World:
    if request.param == "sdk":
        orbit = InMemoryOrbit(queues=["default", "email"])
        return World(
            relay.Relay(orbit).run_once,
            lambda: [str(task.state) for task in orbit.list_tasks()],
            lambda: signals_in(orbit),
        )
    namespace = Namespace.objects.select_related("application").get(namespace_id=make_tenant().namespace_id)
    place = OutboxConfig(f"{namespace.application.name}/{namespace.name}", collected_database())
    signaled = Event.objects.filter(type="SIGNALED").order_by("revision")
    return World(
        node_relay.Outbox(place).send,
        lambda: list(Task.objects.values_list("state", flat=True)),
        lambda: [data.split('"')[3] for data in signaled.values_list("data", flat=True)],
    )


@pytest.fixture(params=["django", "app"])
def enqueue(request: pytest.FixtureRequest, tasks: Any) -> Callable[[], Any]:
    return (lambda: tasks.add.enqueue(1)) if request.param == "django" else (lambda: tasks.greet.delay("ada"))


def signals_in(orbit: InMemoryOrbit) -> list[str]:
    (task,) = orbit.list_tasks()
    return [step.name.removeprefix("signal:") for step in orbit.task_steps(task.task_id)]


def forget_that_it_was_sent() -> None:
    """The state after a relay has died between Orbit's commit and its own."""
    OutboxEntry.objects.update(state="PENDING", task_id="", error_code="")


def test_a_task_canceled_in_its_transaction_is_never_runnable(world: World, enqueue: Callable[[], Any]) -> None:
    with transaction.atomic():
        enqueue().cancel("changed my mind")

    assert not outbox.retry(OutboxEntry.objects.get())
    world.send()

    assert world.states() == ["CANCELED"]
    assert not OutboxCommand.objects.exists()


def test_cancels_with_children_are_delivered_among_plain_ones(tasks: Any, world: World) -> None:
    sent = tasks.add.enqueue(1)
    world.send()
    with transaction.atomic():
        tasks.add.enqueue(2).cancel('{"tree" is only a reason here')
        tasks.add.enqueue(3).cancel(children=True)
        sent.cancel("withdrawn", children=True)

    world.send()

    assert world.states() == ["CANCELED"] * 3
    assert not OutboxCommand.objects.exists()


def test_an_unsent_call_is_canceled_by_its_tombstone_alone(tasks: Any, world: World) -> None:
    tasks.add.enqueue(1).cancel()
    OutboxCommand.objects.all().delete()

    world.send()

    assert world.states() == ["CANCELED"]


def test_a_signal_before_the_cancel_of_an_unsent_call_is_no_refusal(tasks: Any, world: World) -> None:
    result = tasks.add.enqueue(1)
    result.signal("approved")
    result.cancel()

    world.send()

    assert (world.states(), OutboxCommand.objects.count()) == (["CANCELED"], 0)


def test_a_cancel_reaches_a_task_whose_entry_only_looks_unsent(world: World, enqueue: Callable[[], Any]) -> None:
    handle = enqueue()
    world.send()
    task_id = OutboxEntry.objects.get().task_id
    forget_that_it_was_sent()

    handle.cancel()
    world.send()

    assert world.states() == ["CANCELED"]
    assert OutboxEntry.objects.get().task_id == task_id


def test_a_request_that_was_under_way_cannot_revive_a_canceled_task(tasks: Any, world: World) -> None:
    tasks.add.enqueue(1).cancel()
    world.send()
    forget_that_it_was_sent()

    world.send()

    assert world.states() == ["CANCELED"]


def test_requests_roll_back_with_the_transaction(world: World, enqueue: Callable[[], Any]) -> None:
    handle = enqueue()
    with transaction.atomic():
        handle.signal("approved")
        handle.cancel()
        transaction.set_rollback(True)

    world.send()

    assert (world.states(), world.signals()) == (["READY"], [])


def test_signals_arrive_in_order_and_once(world: World, enqueue: Callable[[], Any]) -> None:
    with transaction.atomic():
        handle = enqueue()
        for name in ("b", "a", "b", "B"):
            handle.signal(name, {"by": name})
    async_to_sync(handle.asignal)("last")
    stored = list(OutboxCommand.objects.all())

    world.send()
    OutboxCommand.objects.bulk_create(stored)  # A second relay has read them too.
    world.send()

    assert world.signals() == ["b", "a", "B", "last"]
    assert not OutboxCommand.objects.exists()


def test_a_refusal_is_listed_and_logged(tasks: Any, world: World, caplog: pytest.LogCaptureFixture) -> None:
    result = tasks.add.enqueue(1)
    world.send()
    result.cancel()
    result.signal("late")

    world.send()

    assert [refusal[:3] for refusal in result.refusals] == [("SIGNAL", "late", "FAILED_PRECONDITION")]
    assert result.id in caplog.text


def test_commands_reach_a_task_whose_entry_was_pruned(world: World, enqueue: Callable[[], Any]) -> None:
    handle = enqueue()
    world.send()
    OutboxEntry.objects.all().delete()

    handle.signal("approved")
    handle.cancel()
    world.send()

    assert (world.states(), world.signals()) == (["CANCELED"], ["approved"])


def test_an_idle_relay_sends_no_more_queries_than_one_without_commands(
    world: World, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.send()
    statements, execute = [], CursorWrapper._execute
    monkeypatch.setattr(CursorWrapper, "_execute", lambda *given: statements.append(given[1]) or execute(*given))

    world.send()

    assert len(statements) <= {"sdk": 1, "node": 2}[request.node.callspec.params["world"]]


def test_bad_requests_are_refused_at_the_call(enqueue: Callable[[], Any]) -> None:
    handle = enqueue()
    handle.signal("approved", 1)

    for name, payload in [("", None), ("x" * 122, None), ("ok", object()), ("ok", "x" * 70_000)]:
        with pytest.raises(InvalidRequest):
            handle.signal(name, payload)
    with pytest.raises(InvalidRequest, match="reason"):
        handle.cancel("")
    with pytest.raises(AlreadyExists):
        handle.signal("approved", 2)
    assert (OutboxCommand.objects.count(), handle.progress) == (1, None)


def test_a_process_with_credentials_gets_the_answer_at_once(enqueue: Callable[[], Any]) -> None:
    with orbit_in_memory() as orbit:
        handle = enqueue()
        relay.Relay(orbit).run_once()

        assert handle.cancel().state == "CANCELED"
        with pytest.raises(FailedPrecondition):
            handle.signal("late")
    assert not OutboxCommand.objects.exists()


def test_a_signal_outlasts_an_outage_and_later_ones_wait_for_it(tasks: Any) -> None:
    with orbit_in_memory() as orbit:
        result, sender = tasks.add.enqueue(1), relay.Relay(orbit)
        sender.run_once()
        orbit.lose_next_answer(took_effect=False)
        result.signal("first")
        result.signal("second")
        orbit.lose_next_answer(took_effect=True)
        assert sender.run_once().later == 2

        OutboxCommand.objects.update(next_attempt_at=timezone.now())
        sender.run_once()

        assert signals_in(orbit) == ["first", "second"]


def test_a_canceled_result_fails_and_stays_readable_without_its_entry(tasks: Any) -> None:
    with orbit_in_memory() as orbit:
        result = tasks.add.enqueue(1)
        result.cancel()
        result.refresh()
        assert (result.status, result.metadata["cancel_requested"]) == ("READY", True)

        assert orbit.run_pending() == 0
        OutboxEntry.objects.all().delete()
        result.refresh()

        assert (result.status, result.errors[-1].exception_class) == ("FAILED", OrbitTaskCanceled)


def test_an_app_handle_reads_with_the_credentials_in_tasks(tasks: Any) -> None:
    orbit = InMemoryOrbit(queues=["email"])
    with override_settings(TASKS=settings_of(CLIENT=orbit)):
        handle = tasks.greet.delay("ada")
        relay.Relay(orbit).run_once()
        orbit.run_pending(tasks.app)
        OutboxEntry.objects.all().delete()

        assert handle.get(0) == "hello ada"


def test_a_cancel_ends_a_task_that_orbit_would_refuse_with_a_conflict(world: World) -> None:
    orphan = SubmitTask("default", "h", None, parent_task_id="0" * 32, parent_fencing_token="1")
    outbox.add("orphan", orphan)
    control = OutboxControl(outbox.reference_of("orphan"), InMemoryOrbit)
    control.cancel(None)

    world.send()

    with pytest.raises(ApiError) as ended:
        outbox.wait_until_sent(outbox.reference_of("orphan"), timeout=0)
    assert (ended.value.code, control.refusals(), world.states()) == ("CANCELED", [], [])


@pytest.mark.parametrize("world", ["node"], indirect=True)  # The in-memory Orbit has no permissions.
def test_a_cancel_that_the_relay_may_not_deliver_fails_the_result_and_can_be_repeated(tasks: Any, world: World) -> None:
    result = tasks.add.enqueue(1)
    result.signal("approved")
    result.cancel()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Principal, "require_queue", Mock(side_effect=errors.PermissionDenied("out of scope")))
        written = dict(OutboxCommand.objects.values_list("pk", "next_attempt_at"))
        world.send()

    # Alerts take this as the time of the refusal.
    assert [one.next_attempt_at > written[one.pk] for one in OutboxCommand.objects.all()] == [True, True]
    result.refresh()
    assert (result.status, result.metadata["refusal"]) == ("FAILED", "CANCEL_REFUSED: out of scope")
    assert [(refusal[0], refusal[2]) for refusal in result.refusals] == [
        ("SIGNAL", "PERMISSION_DENIED"),
        ("CANCEL", "PERMISSION_DENIED"),
    ]
    with pytest.raises(ApiError, match="out of scope"):
        result.wait(0)
    assert not outbox.retry(OutboxEntry.objects.get())

    result.cancel()
    world.send()

    assert world.states() == ["CANCELED"]


def test_a_sent_task_is_signaled_and_canceled_by_its_id_without_reaching_orbit(world: World, tasks: Any) -> None:
    result_id = tasks.add.enqueue(1).id
    world.send()

    tasks.add.get_result(result_id, refresh=False).signal("approved")
    async_to_sync(tasks.add.aget_result)(result_id, refresh=False).cancel()
    world.send()
    world.send()

    assert (world.signals(), world.states()) == (["approved"], ["CANCELED"])


def test_a_tombstone_that_has_to_wait_postpones_the_commands_behind_it(tasks, world, monkeypatch):
    result = tasks.add.enqueue(1)
    result.cancel()
    result.cancel()
    intercept(monkeypatch, lambda rows, request: [Answer.of_error("RATE_LIMITED", "busy")] * len(rows))
    earliest = timezone.now()

    world.send()

    postponed = OutboxCommand.objects.filter(state="PENDING", next_attempt_at__gte=earliest)
    assert list(postponed.values_list("attempts", "error_code")) == [(1, "RATE_LIMITED")] * 2
