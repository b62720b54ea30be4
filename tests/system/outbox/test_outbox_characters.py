"""A refusal whose message the project's database cannot store blocks neither relay."""

import pytest
from django.db import connection

from orbit_sdk import ConfigError, SubmitTask
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.outbox.controls import OutboxControl
from tests.support.sdk.relays import outcomes
from tests.support.sdk.relays import send as send

pytestmark = [pytest.mark.database, pytest.mark.mariadb_only("only MySQL has utf8mb3")]


@pytest.fixture(autouse=True)
def narrow_messages(transactional_db):
    def convert(charset):
        with connection.cursor() as cursor:
            for model in (OutboxEntry, OutboxCommand):
                cursor.execute(f"ALTER TABLE {model._meta.db_table} MODIFY error_message longtext {charset} NOT NULL")

    convert("CHARACTER SET utf8mb3")
    yield
    convert("")


def no_client():
    raise ConfigError("this process has no credentials")


def test_a_refused_entry_keeps_its_reason_and_the_batch_is_recorded(send):
    for key in ("invalid", "valid"):
        outbox.add(key, SubmitTask("work", "h", None))
    OutboxEntry.objects.filter(key="invalid").update(request='{"queue":"work","handler":"h","payload":{"😀":1,"😀":2}}')

    send()

    assert outcomes() == {"invalid": ("REFUSED", "INVALID_ARGUMENT"), "valid": ("SENT", "")}
    assert r"\ud83d\ude00" in OutboxEntry.objects.get(key="invalid").error_message


def test_a_refused_signal_keeps_its_reason_and_the_next_one_is_delivered(send):
    outbox.add("task", SubmitTask("work", "h", None))
    control = OutboxControl(outbox.reference_of("task"), no_client)
    control.signal("😀", 1)
    send()
    control.signal("😀", 2)
    control.signal("next", None)

    send()

    (refused,) = OutboxCommand.objects.all()
    assert (refused.state, refused.name) == ("REFUSED", "😀")
    assert r"\ud83d\ude00" in refused.error_message
