"""The relay's order, its choice of entries by TASKS alias, and the options of `orbit_outbox_relay`."""

import threading
from datetime import timedelta
from io import StringIO
from typing import Any

import pytest
from django.core.management import call_command
from django.core.management.base import CommandError
from django.test import Client
from django.utils import timezone

from orbit_sdk import FailedPrecondition, OrbitClient, SubmitTask
from orbit_sdk.client.queue_names import make_missing_queues
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.relay import Relay
from orbit_sdk.contrib.django.sharing.destinations import destination_of
from orbit_sdk.testing import InMemoryOrbit, orbit_in_memory
from tests.sdk.fake_api import FakeApi, a_task
from tests.support.sdk.backend import aliases
from tests.support.sdk.outbox_entries import states, write

pytestmark = pytest.mark.django_db


def relay_once(*arguments: str) -> list[str]:
    output = StringIO()
    call_command("orbit_outbox_relay", "--once", *arguments, stdout=output)
    return output.getvalue().splitlines()


def age_entries(days: int) -> None:
    moment = timezone.now() - timedelta(days=days)
    OutboxEntry.objects.update(next_attempt_at=moment, updated_at=moment)


@pytest.mark.smoke
def test_an_urgent_entry_is_sent_first_and_an_old_one_does_not_starve(orbit: InMemoryOrbit) -> None:
    write("old", "second")
    write(*(f"urgent{number}" for number in range(5)), priority=9)
    sender = Relay(orbit, batch=1)

    for _ in range(4):
        sender.run_once()

    assert {key for key, state in states().items() if state == "SENT"} == {"urgent0", "urgent1", "urgent2", "old"}


@pytest.mark.parametrize("makes_queues", [True, False])
def test_a_relay_treats_a_deleted_queue_like_a_missing_one(orbit: InMemoryOrbit, makes_queues: bool) -> None:
    if makes_queues:
        make_missing_queues(orbit)
    orbit.delete_queue(a_task().queue)
    write("late")

    Relay(orbit).run_once()
    age_entries(1)
    Relay(orbit).run_once()

    assert states() == {"late": "SENT" if makes_queues else "REFUSED"}


def test_a_busy_relay_deletes_expired_entries(orbit: InMemoryOrbit) -> None:
    write("expired")
    Relay(orbit).run_once()
    age_entries(31)
    write("a", "b")
    stopping = threading.Event()

    Relay(orbit, batch=1).run(stopping, report=lambda outcome: stopping.set())

    assert states() == {"a": "SENT", "b": "PENDING"}


def test_each_alias_sends_only_its_own_entries(settings: Any) -> None:
    main, other = InMemoryOrbit(), InMemoryOrbit()
    settings.TASKS = aliases(other={"CLIENT": other}, default={"CLIENT": main}, alike={"CLIENT": main})
    for alias in (None, *settings.TASKS):
        outbox.add(f"k-{alias}", a_task(handler=str(alias)), backend=alias)

    relay_once()
    relay_once("--backend", "other")

    assert sorted(task.handler for task in main.list_tasks()) == ["None", "alike", "default"]
    assert [task.handler for task in other.list_tasks()] == ["other"]


def test_a_key_of_another_alias_is_a_conflict(settings: Any) -> None:
    settings.TASKS = aliases(default={}, other={"CREDENTIALS_FILE": "other.json"})
    outbox.add("k", a_task(), backend="default")

    with pytest.raises(outbox.OutboxConflict, match="another alias"):
        outbox.add("k", a_task(), backend="other")


def test_the_only_orbit_alias_is_the_main_one_under_any_name(settings: Any) -> None:
    settings.TASKS = aliases(orbit={"CREDENTIALS_FILE": "orbit.json"})

    assert destination_of("orbit") == destination_of(None)


def test_the_command_reads_the_credentials_file_of_tasks(settings: Any, no_orbit: None) -> None:
    settings.TASKS = aliases(default={"CREDENTIALS_FILE": "missing-orbit.json"})

    with pytest.raises(CommandError, match="missing-orbit") as failure:
        relay_once()

    assert failure.value.returncode == 2


def test_the_command_retries_refused_entries_in_batches_and_prunes() -> None:
    write("a", "b", "c")
    OutboxEntry.objects.update(state="REFUSED")

    with orbit_in_memory():
        lines = relay_once("--retry-refused", "--batch", "2", "--interval", "5")
        age_entries(40)
        relay_once()
        relay_once("--prune-after", "41")
        kept = states()
        relay_once("--prune-after", "39.5")

    assert lines == ["3 refused entries will be sent again", "sent=2 refused=0 later=0", "sent=1 refused=0 later=0"]
    assert (kept, states()) == (dict.fromkeys("abc", "SENT"), {})


def test_the_command_exits_with_1_if_orbit_refuses_it(settings: Any, api: FakeApi, client: OrbitClient) -> None:
    settings.TASKS = aliases(default={"CLIENT": client})
    write("k")
    api.failure(401, "UNAUTHENTICATED")

    with pytest.raises(CommandError) as failure:
        relay_once()

    assert (failure.value.returncode, states()) == (1, {"k": "PENDING"})


@pytest.mark.parametrize(
    "flag", ["--batch=0", "--batch=33", "--interval=nan", "--prune-after=-1", "--backend=none", "--database=none"]
)
def test_the_command_names_a_wrong_option(flag: str) -> None:
    with pytest.raises(CommandError, match=flag.partition("=")[0]) as failure:
        relay_once(flag)

    assert failure.value.returncode == 2


class ReplicaRouter:
    def db_for_read(self, model: Any, **hints: Any) -> str | None:
        return "unreachable" if model is OutboxEntry else None


def test_the_admin_uses_the_database_that_is_written(settings: Any, admin_client: Client) -> None:
    (entry,) = write("k")
    OutboxEntry.objects.update(state="REFUSED")
    settings.DATABASE_ROUTERS = [ReplicaRouter()]
    pages = "/admin/orbit_outbox/outboxentry/"

    assert admin_client.get(pages).status_code == 200
    admin_client.post(f"{pages}{entry.pk}/change/")

    assert OutboxEntry.objects.using("default").get().state == "PENDING"


@pytest.mark.parametrize("request_text", ["{", "[]", "{}"])
def test_the_admin_shows_an_entry_that_cannot_be_decoded(admin_client: Client, request_text: str) -> None:
    (entry,) = write("damaged-entry")
    OutboxEntry.objects.update(request=request_text)
    pages = "/admin/orbit_outbox/outboxentry/"

    for page in (pages, f"{pages}{entry.pk}/change/"):
        assert "damaged-entry" in admin_client.get(page).content.decode()


def test_an_entry_that_needs_a_queue_beyond_the_limit_is_refused_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    def create_queue(name: str) -> None:
        details = [{"field": "queues", "reason": "is reached"}]
        raise FailedPrecondition(code="FAILED_PRECONDITION", status=409, message="too many queues", details=details)

    orbit = InMemoryOrbit(queues=["work"])
    make_missing_queues(orbit)
    monkeypatch.setattr(orbit, "create_queue", create_queue)
    for queue in ("new", "work"):
        outbox.add(queue, SubmitTask(queue, "h", None))

    Relay(orbit).run_once()

    outcomes = OutboxEntry.objects.order_by("pk").values_list("state", "error_code")
    assert list(outcomes) == [("REFUSED", "FAILED_PRECONDITION"), ("SENT", "")]
