"""The outbox rows of every kind that 1.10.0 writes are delivered, also those written after the upgrade to 2.0."""

import json
from pathlib import Path

import pytest
from django.core.management import call_command
from django.db import connection
from django.utils import timezone

from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry
from orbit_sdk.contrib.django.relay import Relay
from tasks_app.models import Plan
from tests.releases.deployment import Programs, checkout_of
from tests.support.sdk.relays import client_of
from tests.system.outbox.test_outbox_order import call, task_of
from tests.tasks_app.factories import make_tenant

pytestmark = [pytest.mark.database, pytest.mark.processes, pytest.mark.slow, pytest.mark.each_engine]
RELEASE, ITS_LAST_MIGRATION = "4606731", "0017"
LAST_OF_2_0 = "0023"
WEB_PROCESS = """
import json, sys, django
from django.conf import settings
settings.configure(DATABASES={"default": json.loads(sys.argv[1])}, INSTALLED_APPS=["orbit_sdk.contrib.django"])
django.setup()
from django.db import transaction
from orbit_sdk import Debounce, SubmitTask
from orbit_sdk.contrib.django.outbox import entries, schedule_changes
from orbit_sdk.contrib.django.outbox.controls import OutboxControl
from orbit_sdk.tasks.named_schedules import ScheduleChange

def call(key, **options):
    entries.add(key, SubmitTask("main", "h", key, **options))

def control(key):
    return OutboxControl(entries.reference_of(key), None)

with transaction.atomic():
    call("plain", tags=["t"])
    control("plain").signal("approved", 1)
    call("head", sequence_key="s")
    call("behind", sequence_key="s")
    call("older", debounce=Debounce("k", 3600))
    call("newer", debounce=Debounce("k", 3600))
    call("secret", sensitive=True)
    control("secret").cancel("unsent")
    control("sent").cancel_tree("sent")
    times = {"cron": "0 3 * * *", "timezone": "UTC"}
    for name in ("kept", "deleted"):
        schedule_changes.store(name, ScheduleChange(name, [], times, SubmitTask("main", "h", None)))
    schedule_changes.store("deleted", ScheduleChange("deleted", ["deleted"], {}, None))
"""
# What the relay of 1.10.0 leaves behind when it stops during a large cancel and the change of a schedule.
RELAY_MARKS = {"action = 'CANCEL'": "DEFERRED", "action = 'SCHEDULE'": "0123456789abcdef" * 2}


def run_released_web_process(directory: Path) -> None:
    database = {name: str(connection.settings_dict[name]) for name in ("NAME", "HOST", "PORT", "USER", "PASSWORD")}
    database["ENGINE"] = f"django.db.backends.{connection.vendor.replace('sqlite', 'sqlite3')}"
    if connection.vendor == "postgresql":  # The tests' tables are in the server's schema.
        with connection.cursor() as cursor:
            cursor.execute("SELECT current_schema()")
            database["OPTIONS"] = {"options": f"-c search_path={cursor.fetchone()[0]}"}
    Programs(checkout_of(RELEASE), directory, "", directory / "none").run("-c", WEB_PROCESS, json.dumps(database))


@pytest.mark.parametrize("is_before_migrate", [True, False])
def test_rows_of_every_kind_are_delivered(transactional_db: None, tmp_path: Path, is_before_migrate: bool) -> None:
    client = client_of(make_tenant())
    relay = Relay(client)
    call("sent", "main")
    relay.run_once()
    try:
        call_command("migrate", "orbit_outbox", ITS_LAST_MIGRATION if is_before_migrate else LAST_OF_2_0, verbosity=0)
        run_released_web_process(tmp_path)
        for condition, mark in RELAY_MARKS.items() if is_before_migrate else ():
            connection.cursor().execute(
                f"UPDATE orbit_outbox_outboxcommand SET error_code = '{mark}' WHERE {condition}"
            )
    finally:
        call_command("migrate", "orbit_outbox", verbosity=0)
    if is_before_migrate:
        assert set(OutboxCommand.objects.values_list("action", "state", "is_deferred", "error_code")) == {
            ("SIGNAL", "PENDING", False, ""),
            ("CANCEL", "PENDING", True, ""),
            ("SCHEDULE", "PENDING", False, ""),
            ("ERASE", "DEFERRED", False, ""),
        }

    OutboxCommand.objects.filter(action="ERASE").update(next_attempt_at=timezone.now())
    while relay.catch_up():
        pass

    assert {key: client.get_task(task_of(key)).state for key in OutboxEntry.objects.values_list("key", flat=True)} == {
        **dict.fromkeys(["plain", "head"], "READY"),
        **dict.fromkeys(["behind", "newer"], "SCHEDULED"),
        **dict.fromkeys(["older", "secret", "sent"], "CANCELED"),
    }
    assert [step.name for step in client.task_steps(task_of("plain"))] == ["signal:approved"]
    assert list(Plan.objects.filter(deleted_at=None).values_list("name", flat=True)) == ["kept"]
    assert '"secret"' not in OutboxEntry.objects.get(key="secret").request
    assert not OutboxCommand.objects.exists()
