"""A project that is deployed before its server and its relays loses nothing: its rows wait for their upgrade."""

import json
from pathlib import Path

import pytest
from django.db import connection, transaction
from django.utils import timezone

from orbit_sdk import OrbitClient, SubmitTask
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry
from orbit_sdk.contrib.django.outbox import cancels, schedule_changes
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.relay import Relay
from orbit_sdk.shared.outbox import tree_cancels
from orbit_sdk.tasks.named_schedules import ScheduleChange
from tests.orbit_project.test_outbox_order import call, cancel, task_of
from tests.releases.deployment import Programs, checkout_of, deployed

pytestmark = [pytest.mark.database, pytest.mark.processes, pytest.mark.slow]
RELEASE = "4606731"  # It knows neither a cancel of one call nor a schedule's own options.
ONE_ROUND = """
import json, sys, django
from django.conf import settings
settings.configure(DATABASES={"default": json.loads(sys.argv[1])}, INSTALLED_APPS=["orbit_sdk.contrib.django"])
django.setup()
from orbit_sdk import OrbitClient
from orbit_sdk.contrib.django.relay import Relay
Relay(OrbitClient.from_env()).run_once()
"""


def write_new_forms() -> None:
    call("unsent")
    cancel("unsent")
    cancel("sent")
    with transaction.atomic():
        by_tag = tree_cancels.payload_of(None, scope="TAGGED", tag="t")
        cancels.store(cancels.find_entries([outbox.reference_of("tagged")]), by_tag, "")
    times = {"cron": "0 3 * * *", "timezone": "UTC"}
    schedule_changes.store("daily", ScheduleChange("h:daily", [], times, SubmitTask("work", "h", None), ["priority"]))


def stored_commands() -> list[tuple[str, str]]:
    """Return the commands' states and payloads, and make them due."""
    OutboxCommand.objects.update(next_attempt_at=timezone.now())
    return list(OutboxCommand.objects.order_by("id").values_list("state", "payload"))


def run_released_relay(programs: Programs) -> None:
    database = {name: connection.settings_dict[name] for name in ("NAME", "HOST", "PORT", "USER", "PASSWORD")}
    database["ENGINE"] = f"django.db.backends.{connection.vendor.replace('sqlite', 'sqlite3')}"
    if connection.vendor == "postgresql":  # The tests' tables are in the server's schema.
        with connection.cursor() as cursor:
            cursor.execute("SELECT current_schema()")
            database["OPTIONS"] = {"options": f"-c search_path={cursor.fetchone()[0]}"}
    programs.run("-c", ONE_ROUND, json.dumps(database))


def test_rows_wait_for_the_upgrade_of_the_server_and_the_relay(transactional_db: None, tmp_path: Path, caplog) -> None:
    with deployed(RELEASE, tmp_path) as deployment:
        released = Programs(checkout_of(RELEASE), tmp_path, deployment.node.url, deployment.credentials)
        client = OrbitClient.from_credentials_file(deployment.credentials, url=deployment.node.url)
        call("sent")
        call("tagged", tags=["t"])
        Relay(client).run_once()
        write_new_forms()
        written = stored_commands()

        run_released_relay(released)
        assert stored_commands() == written
        Relay(client).run_once()
        assert stored_commands() == written
        assert sum("upgrade the server" in message for message in caplog.messages) == len(written)
        deployment.upgrade()
        run_released_relay(released)
        assert stored_commands() == written
        Relay(client).run_once()

        assert stored_commands() == []
        keys = OutboxEntry.objects.values_list("key", flat=True)
        assert [client.get_task(task_of(key)).state for key in keys] == ["CANCELED"] * 3
        assert [plan.name for plan in client.list_plans()] == ["h:daily"]
