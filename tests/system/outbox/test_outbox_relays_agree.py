"""The SDK's outbox relay and the node's reach Orbit in different ways, with the same results."""

import itertools
import threading
from datetime import timedelta
from pathlib import Path

import pytest
from django.conf import settings
from django.utils import timezone

from orbit_project.config.database_urls import parse_database_url
from orbit_project.config.setting_values import OutboxConfig
from orbit_project.serving import outboxes as node_relay
from orbit_project.serving import outboxes as outbox_wakeups
from orbit_sdk import SubmitTask
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.outbox import wakeups
from tasks_app.models import Task
from tests.support.sdk.relays import QUEUE_LIMIT, SendBatch, outcomes
from tests.support.sdk.relays import send as send
from tests.support.waiting import eventually

pytestmark = [pytest.mark.database, pytest.mark.each_engine]


@pytest.mark.parametrize(
    "request_text",
    [
        '{"queue":"work","handler":"h","payload":null,"priority":99}',
        '{"handler":"h","payload":null}',
        '{"queue":[],"handler":"h","payload":null}',
        '{"queue":"work","handler":"h","payload":[1,}',
        '{"queue":"work","handler":"h","payload":NaN}',
        '{"queue":',
        "[]",
    ],
)
def test_an_invalid_entry_is_refused_and_does_not_block_the_others(send: SendBatch, request_text: str) -> None:
    for key in ("invalid", "valid"):
        outbox.add(key, SubmitTask("work", "h", None))
    OutboxEntry.objects.filter(key="invalid").update(request=request_text)

    send()

    assert outcomes() == {"invalid": ("REFUSED", "INVALID_ARGUMENT"), "valid": ("SENT", "")}


def test_an_entry_for_a_full_queue_is_postponed(send: SendBatch) -> None:
    for number in range(QUEUE_LIMIT):
        outbox.add(f"fits{number}", SubmitTask("main", "h", None))
        send()
    outbox.add("excess", SubmitTask("main", "h", None))
    before = timezone.now()

    send()

    entry = OutboxEntry.objects.get(key="excess")
    assert (entry.state, entry.attempts) == ("PENDING", 1)
    assert entry.next_attempt_at >= before + timedelta(seconds=0.5)


@pytest.mark.parametrize("first_has_id", [True, False])
def test_a_repeated_key_is_accepted_for_the_same_call_only(send: SendBatch, first_has_id: bool) -> None:
    def write(key: str, *, argument: int, level: int, has_id: bool) -> None:
        call = {"args": [argument], "kwargs": {}, "priority": 0}
        payload = {"id": outbox.reference_of(key), **call} if has_id else call
        outbox.add(key, SubmitTask("work", "shop.tasks.add", payload, priority=level))

    # Django's default priority is level 1 in a process that knows that the namespace is AGED, and 0 in any other.
    for key in ("same", "other"):
        write(key, argument=1, level=1, has_id=first_has_id)
    send()
    first_task_id = OutboxEntry.objects.get(key="same").task_id
    OutboxEntry.objects.all().delete()
    write("same", argument=1, level=0, has_id=True)
    write("other", argument=2, level=0, has_id=True)

    send()

    assert outcomes() == {"same": ("SENT", ""), "other": ("REFUSED", "IDEMPOTENCY_CONFLICT")}
    assert OutboxEntry.objects.get(key="same").task_id == first_task_id


@pytest.mark.parametrize("more", [{}, {"id": outbox.reference_of("k"), "priority": 0}], ids=["app", "django"])
def test_a_repeated_call_is_accepted_with_other_options_after_its_task_was_deleted(send: SendBatch, more: dict) -> None:
    call = {"args": [1], "kwargs": {}, **more}
    outbox.add("k", SubmitTask("work", "add", call))
    send()
    first_task_id = OutboxEntry.objects.get().task_id
    OutboxEntry.objects.all().delete()
    Task.objects.all().delete()
    outbox.add("k", SubmitTask("main", "add", call, attempt_timeout_ms=5000))

    send()

    assert OutboxEntry.objects.values_list("state", "task_id").get() == ("SENT", first_task_id)


@pytest.mark.parametrize(
    ("url", "database"),
    [
        ("mysql://u@127.0.0.1:3306/shop", {"ENGINE": "mysql", "NAME": "shop"}),
        ("mysql://u@db:3307/shop", {"ENGINE": "mysql", "NAME": "shop", "HOST": "db", "PORT": 3307}),
        ("sqlite:///shop.sqlite3", {"ENGINE": "sqlite3", "NAME": Path("/srv/shop.sqlite3")}),
    ],
)
def test_both_listen_for_wake_ups_at_the_same_address(url: str, database: dict[str, object]) -> None:
    assert outbox_wakeups.address_of(parse_database_url(url), base=Path("/srv")) == wakeups.address_of(database, "")


@pytest.mark.skipif(not wakeups.IS_SUPPORTED, reason="needs Linux")
def test_a_commit_wakes_the_node(transactional_db: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_relay, "POLL_SECONDS", 3600.0)
    sent = threading.Event()
    monkeypatch.setattr(node_relay.Outbox, "send", lambda self, was_woken: sent.set())
    keys = map(str, itertools.count())
    loop = node_relay.loop_for(OutboxConfig("shop/live", settings.ORBIT.database_url))

    loop.start()
    try:
        # The first entries may be committed before the loop listens.
        eventually(lambda: outbox.add(next(keys), SubmitTask("work", "h", None)) and sent.is_set())
    finally:
        loop.stop(wait_seconds=30)

    assert not loop.is_running
