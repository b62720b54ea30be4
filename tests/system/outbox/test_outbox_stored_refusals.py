"""The rows that a relay before 1.10.0 refused as too new are sent after `migrate`, in their places."""

import json
from collections.abc import Callable, Iterator
from functools import partial

import pytest
from django.core.management import call_command

from orbit_sdk import SubmitTask
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.outbox.controls import OutboxControl
from orbit_sdk.testing import InMemoryOrbit
from tests.support.sdk.relays import SendBatch, outcomes
from tests.support.sdk.relays import send as send
from tests.system.outbox.test_outbox_order import call, cancel
from tests.system.outbox.test_outbox_sequences import sent
from tests.system.outbox.test_outbox_too_old import set_schedule

pytestmark = [pytest.mark.database, pytest.mark.each_engine]
Migrate = Callable[[], object]


def refusal(message: str = "task.tags: is not a known field", code: str = "INVALID_ARGUMENT") -> dict[str, object]:
    return {"state": "REFUSED", "error_code": code, "error_message": message, "attempts": 1}


@pytest.fixture
def migrate(transactional_db: None) -> Iterator[Migrate]:
    """Unapplies the data migrations, and returns a function that applies them."""
    apply = partial(call_command, "migrate", "orbit_outbox", verbosity=0)
    apply("0025")  # A later constraint refuses what 0020 writes.
    apply("0019", fake=True)

    def run() -> None:
        apply("0020")
        apply("0022", fake=True)
        apply("0023")

    yield run
    apply("0025", fake=True)
    apply()


@pytest.mark.slow
def test_entries_are_sent_in_their_order_and_real_refusals_stay(send: SendBatch, migrate: Migrate) -> None:
    numbers = [str(number) for number in range(40)]
    for key in numbers:
        call(key, sequence_key="s")
    call("invalid")
    call("canceled")
    OutboxControl(outbox.reference_of("0"), InMemoryOrbit).signal("go", None)
    OutboxEntry.objects.filter(key__in=[*numbers[:20], "canceled"]).update(**refusal())
    OutboxEntry.objects.filter(key="invalid").update(**refusal("priority: must be 0 to 9"))
    cancel("canceled")
    due_times = dict(OutboxEntry.objects.values_list("key", "next_attempt_at"))

    migrate()

    assert dict(OutboxEntry.objects.values_list("key", "next_attempt_at")) == due_times
    assert (outcomes()["invalid"], outcomes()["canceled"]) == (
        ("REFUSED", "INVALID_ARGUMENT"),
        ("PENDING", ""),
    )
    assert not OutboxEntry.objects.filter(state="PENDING", canceled_at=None, attempts__gt=0).exists()
    for count in (32, 40):
        send()
        assert sent() - {"canceled"} == set(numbers[:count])
    assert not OutboxCommand.objects.exists()


def test_cancels_are_delivered_and_real_refusals_stay(send: SendBatch, migrate: Migrate) -> None:
    refusals = {
        "field": refusal("scope: is not a known field"),
        "tree": refusal("reason: must be a string"),
        "path": refusal("no such path", "NOT_FOUND"),
        "missing": refusal("no such task", "NOT_FOUND"),
    }
    for key, columns in refusals.items():
        call(key)
        send()
        cancel(key)
        commands = OutboxCommand.objects.filter(reference=outbox.reference_of(key))
        commands.update(payload='{"tree":{"reason":null}}', **columns)

    migrate()
    send()

    assert list(OutboxCommand.objects.values_list("state", "error_message")) == [("REFUSED", "no such task")]


def test_only_the_change_that_is_marked_as_its_schedules_latest_is_sent(send: SendBatch, migrate: Migrate) -> None:
    for _ in range(2):
        set_schedule(SubmitTask("work", "h", None, tags=["t"]))
    superseded, latest = OutboxCommand.objects.order_by("id")
    latest.payload = json.dumps({"latest": True, **json.loads(latest.payload)})
    latest.save()
    OutboxCommand.objects.update(**refusal())

    migrate()
    send()

    assert list(OutboxCommand.objects.values_list("id", "state")) == [(superseded.pk, "REFUSED")]
