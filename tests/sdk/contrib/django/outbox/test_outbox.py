"""The transactional outbox: committed with the business, sent exactly once, by the batch contract."""

import gettext
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from django.core.management import call_command
from django.core.management.base import CommandError
from django.db import IntegrityError, transaction
from django.db.utils import ConnectionDoesNotExist
from django.test import Client
from django.utils import timezone

from orbit_sdk import (
    ConfigError,
    InvalidArgument,
    InvalidRequest,
    OrbitClient,
    RetryPolicy,
    Unauthenticated,
    WaitTimeout,
)
from orbit_sdk.contract.outbox.rows import Answer
from orbit_sdk.contrib.django.admin import HELP_TEXTS
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry, OutboxState
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.outbox.controls import OutboxControl
from orbit_sdk.contrib.django.outbox.entries import OutboxConflict, decode_request, encode_request
from orbit_sdk.contrib.django.relay.relay import Relay
from orbit_sdk.testing import InMemoryOrbit, orbit_in_memory
from tests.sdk.fake_api import FakeApi, a_task
from tests.support.in_turn import in_turn
from tests.support.sdk.outbox_entries import states, write

pytestmark = [pytest.mark.django_db, pytest.mark.each_engine]


def make_due() -> None:
    OutboxEntry.objects.update(next_attempt_at=timezone.now())


# -- Writing


@pytest.mark.django_db(transaction=True)
def test_it_belongs_into_a_transaction() -> None:
    with pytest.raises(transaction.TransactionManagementError, match="atomic"):
        outbox.submit("k", a_task())


def test_the_same_key_and_content_is_the_same_entry() -> None:
    assert write("k")[0].pk == write("k")[0].pk
    with pytest.raises(OutboxConflict):
        write("k", payload=2)


def test_only_the_first_use_of_a_key_creates_an_entry() -> None:
    assert [outbox.get_or_add("k", a_task())[1] for _ in range(2)] == [True, False]


def test_keys_are_compared_byte_for_byte() -> None:
    write("Order", "order")

    assert len(states()) == 2


@pytest.mark.parametrize(
    "changes",
    [
        {"payload": float("nan")},
        {"payload": "x" * (256 * 1024)},
        {"available_at": datetime(2030, 1, 1)},  # noqa: DTZ001
        {"retry": 3},
    ],
)
def test_what_orbit_could_never_take_is_refused_at_once(changes: dict[str, Any]) -> None:
    with pytest.raises(InvalidRequest):
        write("k", **changes)
    with pytest.raises(InvalidRequest):
        write("with blank")


def test_a_request_is_committed_without_losing_a_digit() -> None:
    task = a_task(
        payload={"n": 9007199254740993, "d": Decimal("1.10"), "x": Decimal("0.1000000000000000055")},
        priority=0,
        available_at=datetime(2030, 1, 1, tzinfo=UTC),
        retry=RetryPolicy.safe(4, multiplier=3),
        resource_key="disk",
        expires_in_ms=5,
    )

    again = decode_request(encode_request(task))

    assert encode_request(again) == encode_request(task)
    assert '"d":1.10' in encode_request(again)
    assert (again.available_at, again.retry, again.priority) == (task.available_at, task.retry, 0)


@pytest.mark.parametrize("state", ["SENT", "DONE"])
def test_the_database_refuses_an_end_without_its_task_and_a_state_that_does_not_exist(state: str) -> None:
    write("k")
    with pytest.raises(IntegrityError), transaction.atomic():
        OutboxEntry.objects.update(state=state)


# -- Sending


@pytest.mark.smoke
def test_what_is_due_is_sent_and_keeps_its_task(orbit: InMemoryOrbit) -> None:
    write("a", "b")

    done = Relay(orbit).run_once()

    assert (done.seen, done.sent) == (2, 2)
    assert set(states().values()) == {"SENT"}
    tasks = {task.task_id for task in orbit.list_tasks()}
    assert set(OutboxEntry.objects.values_list("task_id", flat=True)) == tasks


def test_large_entries_share_a_request_only_as_far_as_it_goes(orbit: InMemoryOrbit) -> None:
    write("a", "b", "c", payload="x" * (200 * 1024))
    relay = Relay(orbit)

    assert [relay.run_once().sent, relay.run_once().sent] == [2, 1]


FINAL = "INVALID_ARGUMENT PAYLOAD_TOO_LARGE NOT_FOUND PERMISSION_DENIED IDEMPOTENCY_CONFLICT FAILED_PRECONDITION"
PASSING = "QUEUE_FULL APPLICATION_FULL UNAUTHENTICATED SOMETHING_NEW"


@in_turn(
    ("answer", "state"),
    [
        (Answer("DONE", "1" * 32), "SENT"),
        *((Answer.of_error(code, "m"), "REFUSED") for code in FINAL.split()),
        *((Answer.of_error(code, "m"), "PENDING") for code in PASSING.split()),
        (Answer.of_error("UNAVAILABLE", "m"), "PENDING"),
        (Answer("WAITING"), "PENDING"),
        (Answer("SOMETHING_NEW"), "PENDING"),
        (Answer("DONE"), "PENDING"),
    ],
)
def test_every_answer_to_a_call(api: FakeApi, client: OrbitClient, answer: Answer, state: str) -> None:
    OutboxEntry.objects.all().delete()
    write("k")
    api.success({"answers": [answer._asdict()]})

    Relay(client).run_once()

    assert states() == {"k": state}


def test_a_full_queue_is_asked_again_later_with_the_same_key(orbit: InMemoryOrbit) -> None:
    orbit.create_queue("small", max_unfinished=1)
    write("a", "b", queue="small")

    Relay(orbit).run_once()

    waiting = OutboxEntry.objects.get(state=OutboxState.PENDING)
    assert (waiting.attempts, waiting.error_code) == (1, "QUEUE_FULL")
    assert waiting.next_attempt_at >= waiting.updated_at + timedelta(seconds=0.9)
    orbit.update_queue("small", "1", max_unfinished=None)
    make_due()
    assert Relay(orbit).run_once().sent == 1


@pytest.mark.parametrize(
    "fault",
    [
        InMemoryOrbit.unknown_next_commit,
        partial(InMemoryOrbit.unknown_next_commit, took_effect=False),
        InMemoryOrbit.lose_next_answer,
        partial(InMemoryOrbit.lose_next_answer, took_effect=False),
        InMemoryOrbit.garble_next_answer,
    ],
)
def test_an_unknown_outcome_leaves_the_entries_and_makes_one_task_of_each(orbit: InMemoryOrbit, fault: Any) -> None:
    write("a", "b", "c")
    fault(orbit)

    first = Relay(orbit).run_once()
    make_due()
    second = Relay(orbit).run_once()

    assert (first.sent, first.later, second.sent) == (0, 3, 3)
    assert len(list(orbit.list_tasks())) == 3


def test_what_is_refused_for_good_stays_visible_and_stops_nobody(orbit: InMemoryOrbit) -> None:
    write("good")
    write("bad", priority=10)

    Relay(orbit).run_once()

    assert states() == {"good": "SENT", "bad": "REFUSED"}
    refused = OutboxEntry.objects.get(key="bad")
    assert refused.error_code == "INVALID_ARGUMENT"
    assert "0 to 9" in refused.error_message
    assert refused.error_code not in refused.error_message


def test_an_entry_that_cannot_be_sent_does_not_hold_up_the_others(orbit: InMemoryOrbit) -> None:
    write("a")
    write("nowhere", queue="nowhere")
    write("b")

    done = Relay(orbit).run_once()

    assert (done.seen, done.sent, done.refused) == (3, 2, 1)
    assert states() == {"a": "SENT", "nowhere": "REFUSED", "b": "SENT"}


def test_a_refused_entry_can_be_sent_again_once_its_cause_is_fixed(orbit: InMemoryOrbit) -> None:
    (entry,) = write("k", queue="late")
    Relay(orbit).run_once()
    orbit.create_queue("late")

    assert outbox.retry(entry)
    assert not outbox.retry(entry)
    assert Relay(orbit).run_once().sent == 1


def test_a_refused_entry_is_looked_for_in_its_own_database(orbit: InMemoryOrbit) -> None:
    """`--database other --retry-refused` must not touch the entry with the same number in the default one."""
    (entry,) = write("k", queue="late")
    Relay(orbit).run_once()
    entry._state.db = "other"

    with pytest.raises(ConnectionDoesNotExist):
        outbox.retry(entry)


def test_two_relays_make_one_task_of_an_entry(orbit: InMemoryOrbit) -> None:
    write("k")
    first, second = Relay(orbit), Relay(orbit)
    entries = first._rounds._find_work().entries

    second.run_once()
    first._rounds._send_batch(entries)

    assert states() == {"k": "SENT"}
    assert len(list(orbit.list_tasks())) == 1


def test_a_refused_relay_keeps_everything(api: FakeApi, client: OrbitClient) -> None:
    write("k")
    api.failure(401, "UNAUTHENTICATED")

    with pytest.raises(Unauthenticated):
        Relay(client).run_once()

    assert states() == {"k": "PENDING"}


def test_sent_entries_are_pruned_after_a_while(orbit: InMemoryOrbit) -> None:
    write("old", "pending")
    OutboxEntry.objects.filter(key="pending").update(next_attempt_at=timezone.now() + timedelta(days=1))
    relay = Relay(orbit)
    relay.run_once()

    assert relay.prune_sent(timezone.now() - timedelta(hours=1)) == 0
    assert relay.prune_sent(timezone.now() + timedelta(hours=1)) == 1
    assert states() == {"pending": "PENDING"}


# -- The command


@pytest.fixture
def command_orbit() -> Iterator[InMemoryOrbit]:
    with orbit_in_memory() as orbit:
        yield orbit


def test_the_command_sends_what_is_due_and_leaves(
    command_orbit: InMemoryOrbit, capsys: pytest.CaptureFixture[str]
) -> None:
    write(*(f"k{number}" for number in range(33)))

    call_command("orbit_outbox_relay", "--once")

    assert set(states().values()) == {"SENT"}
    assert capsys.readouterr().out.splitlines() == ["sent=32 refused=0 later=0", "sent=1 refused=0 later=0"]


def test_a_queue_is_made_with_its_first_task(command_orbit: InMemoryOrbit) -> None:
    write("k", queue="new")

    call_command("orbit_outbox_relay", "--once")

    assert states() == {"k": "SENT"}
    assert [queue.name for queue in command_orbit.list_queues()] == ["new"]


def test_the_command_needs_credentials(no_orbit: None) -> None:
    with pytest.raises(CommandError, match="ORBIT_CREDENTIALS_FILE"):
        call_command("orbit_outbox_relay", "--once")


# -- The project's admin


def test_an_operator_sees_what_was_refused_and_sends_it_again(
    command_orbit: InMemoryOrbit, admin_client: Client
) -> None:
    (entry,) = write("k", priority=10)
    Relay(command_orbit).run_once()
    pages = "/admin/orbit_outbox/outboxentry/"

    assert "INVALID_ARGUMENT" in admin_client.get(f"{pages}?state__exact=REFUSED").content.decode()
    page = admin_client.get(f"{pages}{entry.pk}/change/").content.decode()
    assert "0 to 9" in page and 'value="Resend"' in page
    assert "When the task was enqueued." in page
    admin_client.post(f"{pages}{entry.pk}/change/")

    assert states() == {"k": "PENDING"}
    assert 'value="Resend"' not in admin_client.get(f"{pages}{entry.pk}/change/").content.decode()
    chosen = {"action": "send_again", "_selected_action": [entry.pk]}
    assert "Only refused entries can be resent" in admin_client.post(pages, chosen, follow=True).content.decode()


def test_a_refusal_is_raised_with_its_own_status(orbit: InMemoryOrbit) -> None:
    write("k", priority=10)
    Relay(orbit).run_once()

    with pytest.raises(InvalidArgument) as refusal:
        outbox.wait_until_sent(outbox.reference_of("k"), timeout=0)

    assert refusal.value.status == 400


@pytest.mark.django_db(transaction=True)
def test_a_full_queue_is_named_in_the_log_and_in_a_timeout(orbit: InMemoryOrbit, caplog) -> None:
    orbit.create_queue("small", max_unfinished=1)
    write("a", "b", "c", queue="small")
    relay = Relay(orbit)

    for _ in range(5):
        make_due()
        relay.run_once()

    assert caplog.text.count("cannot be sent yet, and will be retried: QUEUE_FULL") == 1
    with pytest.raises(WaitTimeout, match=r"waiting for room in its queue \(QUEUE_FULL\)"):
        outbox.wait_until_sent(outbox.reference_of("c"), timeout=0)


@pytest.mark.django_db(transaction=True)
def test_a_full_queue_does_not_delay_a_cancellation(orbit: InMemoryOrbit) -> None:
    orbit.create_queue("small", max_unfinished=1)
    write("a", "b", queue="small")
    relay, reference = Relay(orbit), outbox.reference_of("b")
    relay.run_once()
    OutboxControl(reference, lambda: orbit).cancel(None)

    with pytest.raises(WaitTimeout, match=r"manage\.py orbit"):
        outbox.wait_until_sent(reference, timeout=0)
    relay.run_once()
    assert orbit.get_task(outbox.wait_until_sent(reference, timeout=0)[0]).state == "CANCELED"


def test_the_pages_of_the_outbox_speak_chinese_by_their_own_catalogue(
    command_orbit: InMemoryOrbit, admin_client: Client
) -> None:
    """A project has only the SDK's catalogue, so each word must stand in that one."""
    (entry,) = write("k", priority=10)
    Relay(command_orbit).run_once()
    catalogue = gettext.translation("django", Path(outbox.__file__).parent.with_name("locale"), ["zh_Hans"])
    words = {str(field.verbose_name) for field in entry._meta.fields[1:]} | set(map(str, HELP_TEXTS.values()))
    words |= {str(entry._meta.verbose_name), str(entry._meta.verbose_name_plural), *OutboxState.labels}

    assert {word for word in words if catalogue.gettext(word) == word} == set()
    admin_client.cookies["orbit_node_django_language"] = "zh-hans"
    pages = "/admin/orbit_outbox/outboxentry/"
    for page, shown in ((pages, "重新发送被拒绝的条目"), (f"{pages}{entry.pk}/change/", 'value="重新发送"')):
        assert shown in admin_client.get(page).content.decode()


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("action", ["cancel", "signal"])
def test_a_relay_does_not_repeat_a_command_that_its_caller_is_delivering(
    action: str, orbit: InMemoryOrbit, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("orbit_sdk.contrib.django.outbox.controls._OWN_DELIVERY_TIME", timedelta(hours=1))
    write("k")
    Relay(orbit).run_once()
    pending_after_relay = []

    def client_that_a_relay_overtakes() -> InMemoryOrbit:
        Relay(orbit).run_once()
        pending_after_relay.append(OutboxCommand.objects.count())
        return orbit

    control = OutboxControl(outbox.reference_of("k"), client_that_a_relay_overtakes)
    if action == "cancel":
        control.cancel(None)
    else:
        control.signal("go", None)

    assert pending_after_relay == [1]
    assert not OutboxCommand.objects.exists()


@pytest.mark.django_db(transaction=True)
def test_a_command_that_its_caller_cannot_deliver_is_due_at_once(orbit: InMemoryOrbit) -> None:
    write("k")
    Relay(orbit).run_once()

    def no_client() -> OrbitClient:
        raise ConfigError("this process has no credentials")

    OutboxControl(outbox.reference_of("k"), no_client).cancel(None)
    Relay(orbit).run_once()

    assert [task.state for task in orbit.list_tasks()] == ["CANCELED"]
