"""What a relay or server is too old for stays pending, and is sent after the upgrade."""

import json

import pytest
from django.db import transaction
from django.test import override_settings
from django.utils import timezone

from orbit_sdk import InvalidArgument, NotFound, SubmitTask, WaitTimeout
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.outbox import schedule_changes
from orbit_sdk.contrib.django.outbox.controls import OutboxControl
from orbit_sdk.contrib.django.outbox.relay.relay import Relay
from orbit_sdk.contrib.django.worker.failed_entries import FailedEntries
from orbit_sdk.contrib.django.worker.refusals import find_refusals
from orbit_sdk.shared.outbox import too_old
from orbit_sdk.tasks.named_schedules import ScheduleChange
from orbit_sdk.testing import InMemoryOrbit, orbit_in_memory
from tests.orbit_project.test_outbox_order import call, cancel
from tests.orbit_project.test_outbox_sequences import make_due, sent
from tests.support.sdk.backend import fresh_tasks, settings_of
from tests.support.sdk.relays import SendBatch, outcomes
from tests.support.sdk.relays import send as send

pytestmark = [pytest.mark.database, pytest.mark.each_engine, pytest.mark.usefixtures("transactional_db")]
OLD_REFUSAL = {"state": "REFUSED", "error_code": "INVALID_ARGUMENT", "error_message": "task.tags: is not a known field"}


def refuse_as_old_relay(*keys: str) -> None:
    OutboxEntry.objects.filter(key__in=keys).update(**OLD_REFUSAL, updated_at=timezone.now())


def with_future_field(request: str) -> str:
    return json.dumps({**json.loads(request), "future": 1})


def set_schedule(task: SubmitTask | None) -> None:
    deleted = ["h:daily"] if task is None else []
    schedule_changes.store("daily", ScheduleChange("h:daily", deleted, {"cron": "0 3 * * *", "timezone": "UTC"}, task))


def test_what_an_old_relay_refused_is_sent(send: SendBatch) -> None:
    call("tagged", tags=["t"])
    call("invalid")
    OutboxControl(outbox.reference_of("tagged"), InMemoryOrbit).signal("early", None)
    refuse_as_old_relay("tagged")
    OutboxControl(outbox.reference_of("tagged"), InMemoryOrbit).signal("late", None)
    OutboxEntry.objects.filter(key="invalid").update(**{**OLD_REFUSAL, "error_message": "priority: must be 0 to 9"})

    send()

    assert outcomes() == {"tagged": ("SENT", ""), "invalid": ("REFUSED", "INVALID_ARGUMENT")}
    assert not OutboxCommand.objects.exists()


def test_no_entry_passes_those_that_an_old_relay_refused(send: SendBatch, monkeypatch) -> None:
    monkeypatch.setattr(too_old.Reopener, "is_due", False)
    for number in range(30):
        call(str(number), sequence_key="s")
    refuse_as_old_relay(*map(str, range(20)))

    for _ in range(3):
        send()
        assert sent() == set(map(str, range(len(sent()))))
    assert len(sent()) == 30


def test_a_receipt_replaces_a_refusal_that_was_stored_during_the_request(monkeypatch) -> None:
    orbit = InMemoryOrbit(queues=["work"])
    call("k", tags=["t"])
    submit = orbit.submit_tasks
    monkeypatch.setattr(orbit, "submit_tasks", lambda items: refuse_as_old_relay("k") or submit(items))

    Relay(orbit).run_once()

    assert outcomes() == {"k": ("SENT", "")}


def test_the_project_sees_no_refusal() -> None:
    with override_settings(TASKS=settings_of()), orbit_in_memory():
        tasks, failed = fresh_tasks(), FailedEntries("")
        failed.watch([tasks.add.module_path])
        with transaction.atomic():
            result = tasks.add.using(tags=["t"], key="k").enqueue(1)
            handle = tasks.greet.delay("ada")
        OutboxEntry.objects.update(**OLD_REFUSAL, updated_at=timezone.now())

        result.refresh()

        assert (result.status, result.errors, result.metadata["orbit_state"]) == ("READY", [], "PENDING")
        assert [found.status for found in tasks.add.get_backend().find_results(tag="t")] == ["READY"]
        assert (list(failed.new()), find_refusals("")) == ([], None)
        with pytest.raises(WaitTimeout, match="a newer relay or server"):
            outbox.wait_until_sent(handle.reference, timeout=0)


def test_an_unknown_field_holds_up_only_its_entry_and_sequence(send: SendBatch) -> None:
    call("first", sequence_key="s")
    call("second", sequence_key="s")
    call("other")
    first = OutboxEntry.objects.filter(key="first")
    request = first.get().request
    first.update(request=with_future_field(request))

    send()

    assert outcomes() == {"first": ("PENDING", "TOO_OLD"), "second": ("PENDING", ""), "other": ("SENT", "")}
    assert "future: is not a known field" in first.get().error_message
    first.update(request=request)
    make_due()
    send()
    assert sent() == {"first", "second", "other"}


def test_a_field_that_the_server_does_not_know_leaves_its_entry_pending(monkeypatch) -> None:
    orbit = InMemoryOrbit(queues=["work"])
    call("tagged", tags=["t"])
    call("plain")
    submit = orbit.submit_tasks

    def submit_to_old_server(items):
        if any(item.task.tags for item in items):
            message = "items[0].task.tags: is not a known field"
            raise InvalidArgument(code="INVALID_ARGUMENT", status=400, message=message)
        return submit(items)

    monkeypatch.setattr(orbit, "submit_tasks", submit_to_old_server)
    Relay(orbit).run_once()

    assert outcomes() == {"tagged": ("PENDING", "TOO_OLD"), "plain": ("SENT", "")}


def test_the_cancel_of_an_entry_with_an_unknown_field_waits(send: SendBatch) -> None:
    call("k")
    OutboxEntry.objects.update(request=with_future_field(OutboxEntry.objects.get().request))
    cancel("k")

    send()

    assert outcomes() == {"k": ("REFUSED", "CANCELING")}, "a newer relay may have sent it"
    assert OutboxCommand.objects.values_list("state", "error_code").get() == ("PENDING", "TOO_OLD")


@pytest.mark.parametrize(
    "future",
    [
        {"action": "PAUSE"},
        {"payload": '{"future":1}'},
        {"payload": '{"tree":{"reason":null,"future":1}}'},
        {"payload": '{"tree":{"reason":null,"scope":"FUTURE"}}'},
    ],
)
def test_a_command_of_a_later_release_waits(send: SendBatch, future: dict) -> None:
    call("future")
    call("known")
    send()
    with transaction.atomic():
        cancel("future")
        OutboxCommand.objects.update(**future)
        cancel("known")

    send()

    waiting = OutboxCommand.objects.values_list("reference", "state", "error_code").get()
    assert waiting == (outbox.reference_of("future"), "PENDING", "TOO_OLD")


def test_a_cancel_waits_for_a_server_that_has_its_route(monkeypatch) -> None:
    orbit = InMemoryOrbit(queues=["work"])
    call("k")
    Relay(orbit).run_once()

    def no_such_path(*args, **kwargs):
        raise NotFound(code="NOT_FOUND", status=404, message="no such path")

    with monkeypatch.context() as patch:
        patch.setattr(orbit, "cancel_task_tree", no_such_path)
        assert OutboxControl(outbox.reference_of("k"), lambda: orbit).cancel(None, children=True) is None
    Relay(orbit).run_once()

    assert [task.state for task in orbit.list_tasks()] == ["CANCELED"]


def test_a_cancel_that_an_old_relay_refused_is_delivered(send: SendBatch) -> None:
    call("k")
    control = OutboxControl(outbox.reference_of("k"), InMemoryOrbit)
    control.cancel(None, children=True)
    OutboxCommand.objects.update(**{**OLD_REFUSAL, "error_message": "reason: must be a string"})
    assert (control.refusals(), find_refusals("")) == ([], None)

    send()

    assert not OutboxCommand.objects.exists()


@pytest.mark.parametrize("is_superseded", [False, True])
def test_only_the_latest_change_of_a_schedule_is_resent(send: SendBatch, is_superseded: bool) -> None:
    set_schedule(SubmitTask("work", "h", None, tags=["t"]))
    first = OutboxCommand.objects.get()
    if is_superseded:
        set_schedule(None)
        OutboxCommand.objects.exclude(pk=first.pk).delete()  # The old relay has delivered it.
    OutboxCommand.objects.update(**OLD_REFUSAL)

    send()

    assert list(OutboxCommand.objects.values_list("state", flat=True)) == (["REFUSED"] if is_superseded else [])


@pytest.mark.parametrize("is_in_request", [False, True])
def test_a_schedule_with_an_unknown_field_waits(send: SendBatch, is_in_request: bool, caplog) -> None:
    set_schedule(SubmitTask("work", "h", None))
    members = json.loads(OutboxCommand.objects.get().payload)
    members |= {"request": with_future_field(members["request"])} if is_in_request else {"future": 1}
    OutboxCommand.objects.update(payload=json.dumps(members))

    send()

    assert OutboxCommand.objects.get().state == "DEFERRED"
    assert "is not a known field" in caplog.text
