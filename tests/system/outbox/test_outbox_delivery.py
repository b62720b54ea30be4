"""What the server decides about the rows that the SDK's relay delivers over HTTP."""

import json

import pytest
from django.db import transaction

from orbit_sdk import Debounce, FailedPrecondition, Unauthenticated
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.outbox import tag_cancels
from orbit_sdk.contrib.django.outbox.controls import OutboxControl
from orbit_sdk.contrib.django.relay import Relay
from orbit_sdk.tasks.reading import TaskReader
from orbit_sdk.testing import InMemoryOrbit
from tasks_app.models import Event, Task
from tests.support.sdk.relays import client_of, outcomes
from tests.system.outbox.test_outbox_keys import uncommitted
from tests.system.outbox.test_outbox_order import call, cancel, task_of
from tests.tasks_app import factories as f
from tests.tasks_app.api.callers import Caller

pytestmark = [pytest.mark.database, pytest.mark.each_engine, pytest.mark.usefixtures("transactional_db")]
DEBOUNCED = {"debounce": Debounce("k", 3600)}
NO_TASK = "0" * 32


@pytest.fixture(params=["server", "memory"])
def client(request):
    return client_of(f.make_tenant()) if request.param == "server" else InMemoryOrbit(queues=["main"])


def cancel_tag(client, tag):
    tag_cancels.cancel_all(TaskReader(client), tag, None, "")
    Relay(client).run_once()


@pytest.mark.parametrize("is_late", [False, True])
def test_a_replaced_call_keeps_its_successor_alive_against_a_tag_cancel(client, is_late):
    call("older", "main", tags=["a"], **DEBOUNCED)
    call("newer", "main", tags=["b"], **DEBOUNCED)
    if is_late:
        with uncommitted("older"):
            Relay(client).run_once()
    Relay(client).run_once()
    assert client.get_task(task_of("older")).superseded_by == task_of("newer")

    cancel_tag(client, "b")
    assert client.get_task(task_of("newer")).state == "SCHEDULED"
    cancel_tag(client, "a")
    assert client.get_task(task_of("newer")).state == "CANCELED"


def test_a_tag_cancel_finds_the_task_that_a_tagged_call_has_joined(client):
    call("first", "main", unique_key="u", tags=["a"])
    call("joined", "main", unique_key="u", tags=["b"])
    Relay(client).run_once()

    cancel_tag(client, "b")
    assert client.get_task(task_of("first")).state == "READY"
    cancel_tag(client, "a")
    assert client.get_task(task_of("first")).state == "CANCELED"


def test_a_direct_call_replaces_by_arrival_and_is_not_replaced_by_a_late_call(client):
    call("late", "main", **DEBOUNCED)
    call("sent", "main", **DEBOUNCED)
    with uncommitted("late"):
        Relay(client).run_once()
        direct = client.submit_task("direct", outbox.decode_request(OutboxEntry.objects.get().request)).task_id

    Relay(client).run_once()

    assert [client.get_task(task_of(key)).superseded_by for key in ("late", "sent")] == [direct, direct]


def test_a_tombstone_has_the_reason_and_the_times_of_its_call():
    call("k", "main", expires_in_ms=3_600_000)
    with transaction.atomic():
        OutboxControl(outbox.reference_of("k"), InMemoryOrbit).cancel("changed my mind")

    Relay(client_of(f.make_tenant())).run_once()

    assert Task.objects.values_list("state", "expires_in_ms").get() == ("CANCELED", 3_600_000)
    assert json.loads(Event.objects.get(type="CANCELED").data) == {"reason": "changed my mind"}


@pytest.mark.parametrize("children", [False, True])
@pytest.mark.parametrize("entry", ["unsent", "looks unsent", "sent"])
def test_a_nul_in_its_reason_does_not_lose_a_cancel(entry, children):
    relay = Relay(client_of(f.make_tenant()))
    call("k", "main")
    if entry != "unsent":
        relay.run_once()
    if entry == "looks unsent":
        OutboxEntry.objects.update(state="PENDING", task_id="")
    with transaction.atomic():
        OutboxControl(outbox.reference_of("k"), InMemoryOrbit).cancel("a\0b", children=children)

    relay.run_once()

    assert json.loads(Event.objects.get(type="CANCELED").data) == {"reason": "a\ufffdb"}


@pytest.mark.parametrize("row", ["call", "cancel"])
def test_a_revoked_credential_refuses_no_row(row):
    relay = Relay(client_of(f.make_tenant()))
    call("sent", "main")
    relay.run_once()  # The server now has a copy of the credential.
    call("next", "main") if row == "call" else cancel("sent")
    f.execute("UPDATE orbit_credential SET revoked_at = %s", [f.now()])

    with pytest.raises(Unauthenticated):
        relay.run_once()

    assert "REFUSED" not in [*OutboxCommand.objects.values_list("state", flat=True), *dict(outcomes().values())]
    assert Task.objects.get().state == "READY"


def test_an_invalid_row_gets_an_answer_that_names_its_fault():
    tenant, stranger = f.make_tenant(), f.make_tenant()
    foreign = f.submit(stranger)
    position = {"position": 1, "written_at": 0}
    faults = [
        (7, "REFUSED", "must be an object"),
        ({"kind": "PAUSE"}, "LATER", "upgrade the server"),
        ({"kind": "CALL", "key": "k", "task": {}, **position}, "REFUSED", "handler"),
        ({"kind": "CANCEL", "task_id": "x"}, "REFUSED", "task_id"),
        ({"kind": "CANCEL", "task_id": NO_TASK, "scope": "ALL"}, "REFUSED", "scope"),
        ({"kind": "CANCEL", "task_id": foreign}, "REFUSED", "no such task"),
        ({"kind": "SIGNAL", "task_id": foreign, "name": "go", "payload": None}, "REFUSED", "no such task"),
        ({"kind": "SIGNAL", "task_id": NO_TASK, "name": "", "payload": None}, "REFUSED", "name"),
        (
            {"kind": "SCHEDULE", "reference": NO_TASK, "name": "n", "deleted": [], "times": {}, **position}
            | {"position": -1},
            "REFUSED",
            "position",
        ),
    ]
    body = {"outbox": NO_TASK, "sent_at": f.now(), "rows": [row for row, *_ in faults]}

    answers = Caller.of(tenant).post("/v1/outbox:deliver", body).data["answers"]

    for answer, (_, status, text) in zip(answers, faults, strict=True):
        assert (answer["status"], text in answer["message"]) == (status, True), answer
    assert Task.objects.get().state == "READY"


def canceled_debounced_task(client):
    call("old", "main", **DEBOUNCED)
    Relay(client).run_once()
    client.cancel_task(task_of("old"), revision="1")
    return task_of("old")


def test_a_debounced_task_is_not_replayed_after_a_later_call(client):
    old = canceled_debounced_task(client)
    call("new", "main", **DEBOUNCED)
    Relay(client).run_once()

    with pytest.raises(FailedPrecondition, match="not the latest call of its debounce key"):
        client.replay_task("again", old)


def test_a_later_call_replaces_the_waiting_replay_of_a_debounced_task(client):
    replay = client.replay_task("again", canceled_debounced_task(client))
    assert client.get_task(replay.task_id).state == "READY"
    call("new", "main", **DEBOUNCED)
    Relay(client).run_once()

    assert client.get_task(replay.task_id).superseded_by == task_of("new")
