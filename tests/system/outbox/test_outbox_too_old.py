"""What a relay or server is too old for stays pending, and is sent after the upgrade."""

import json
from unittest.mock import Mock

import pytest
from django.db import transaction

from orbit_sdk import NotFound, SubmitTask, WaitTimeout
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry
from orbit_sdk.contrib.django.outbox import batches
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.outbox.controls import OutboxControl
from orbit_sdk.contrib.django.relay.relay import Relay
from orbit_sdk.tasks.named_schedules import ScheduleChange
from orbit_sdk.testing import InMemoryOrbit
from tests.support.sdk.relays import SendBatch, outcomes
from tests.support.sdk.relays import send as send
from tests.system.outbox.test_outbox_order import call, cancel
from tests.system.outbox.test_outbox_sequences import make_due, sent

pytestmark = [pytest.mark.database, pytest.mark.each_engine, pytest.mark.usefixtures("transactional_db")]


def with_future_field(request: str) -> str:
    return json.dumps({**json.loads(request), "future": 1})


def set_schedule(task: SubmitTask) -> None:
    batches.store_schedule_change(
        "daily", ScheduleChange("h:daily", [], {"cron": "0 3 * * *", "timezone": "UTC"}, task)
    )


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
    with pytest.raises(WaitTimeout, match="upgrade the server"):
        outbox.wait_until_sent(outbox.reference_of("first"), timeout=0)
    first.update(request=request)
    make_due()
    send()
    assert sent() == {"first", "second", "other"}


def test_rows_wait_for_a_server_that_has_the_relays_route(monkeypatch) -> None:
    orbit = InMemoryOrbit(queues=["work"])
    call("k")
    monkeypatch.setattr(orbit, "call", Mock(side_effect=NotFound(code="NOT_FOUND", status=404, message="no such path")))

    Relay(orbit).run_once()

    assert outcomes() == {"k": ("PENDING", "TOO_OLD")}


def test_the_cancel_of_an_entry_with_an_unknown_field_waits(send: SendBatch) -> None:
    call("k")
    OutboxEntry.objects.update(request=with_future_field(OutboxEntry.objects.get().request))
    cancel("k")

    send()

    assert outcomes() == {"k": ("PENDING", "TOO_OLD")}, "a newer relay may have sent it"
    assert OutboxCommand.objects.values_list("state", "error_code").get() == ("PENDING", "TOO_OLD")


@pytest.mark.parametrize(
    "future",
    [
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


@pytest.mark.parametrize("is_in_request", [False, True])
def test_a_schedule_with_an_unknown_field_waits(send: SendBatch, is_in_request: bool, caplog) -> None:
    set_schedule(SubmitTask("work", "h", None))
    members = json.loads(OutboxCommand.objects.get().payload)
    members |= {"request": with_future_field(members["request"])} if is_in_request else {"future": 1}
    OutboxCommand.objects.update(payload=json.dumps(members))

    send()

    assert OutboxCommand.objects.get().state == "PENDING"
    assert "upgrade the server" in caplog.text
    assert "is not a known field" in caplog.text
