"""A separate server's `orbit_recover` reads a project's outbox from its database or from an exported file."""

import io
from dataclasses import replace

import pytest
from django.core.management import CommandError, call_command
from django.utils import timezone

from orbit_project.config.setting_values import OutboxConfig
from orbit_project.management.commands.orbit_recover import Command as ServerCommand
from orbit_sdk import Debounce, RetryPolicy, SubmitTask
from orbit_sdk.contrib.django.management.commands import orbit_recover as project
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import entries as outbox
from tasks_app import ids
from tasks_app.models import Namespace, Task
from tests.support.sdk.relays import collected_database, set_constant
from tests.tasks_app import factories as f


@pytest.fixture
def empty_outbox(database):
    yield
    OutboxEntry.objects.all().delete()


@pytest.mark.each_engine
@pytest.mark.parametrize("source", ["file", "database"])
def test_the_sent_and_pending_entries_of_the_destination_are_recovered(
    empty_outbox, settings, tmp_path, monkeypatch, source
):
    set_constant(monkeypatch, "exports.PAGE_ENTRIES", 1)
    namespace, task_id = Namespace.objects.get(pk=f.make_tenant().namespace_id), ids.new_id(f.now())
    name, file, options = f"{namespace.application.name}/{namespace.name}", tmp_path / "outbox", []
    for key, columns in {
        "sent": {"state": "SENT", "task_id": task_id},
        "refused": {"state": "REFUSED"},
        "canceled": {"canceled_at": timezone.now()},
        "elsewhere": {"destination": "reports"},
        "pending": {"state": "PENDING"},
    }.items():
        outbox.add(key, SubmitTask("work", key, None))
        OutboxEntry.objects.filter(key=key).update(**columns)
    if source == "file":
        call_command(project.Command(), "--export", file, stdout=io.StringIO())
        assert file.stat().st_mode & 0o077 == 0
        options.append(f"--outbox={name}={file}")
    else:
        settings.ORBIT = replace(settings.ORBIT, outboxes=(OutboxConfig(name, collected_database()),))

    call_command(ServerCommand(), *options, stdout=io.StringIO())

    assert dict(Task.objects.values_list("handler__handler", "state")) == {"sent": "UNKNOWN", "pending": "UNKNOWN"}
    assert Task.objects.get(handler__handler="sent").task_id == task_id


def test_the_last_debounced_call_wins_although_its_entry_is_first(empty_outbox, tmp_path):
    namespace, file = Namespace.objects.get(pk=f.make_tenant().namespace_id), tmp_path / "outbox"
    for key in ("last", "first"):
        outbox.add(key, SubmitTask("work", "h", key, debounce=Debounce("k", 3600), retry=RetryPolicy.safe()))
    # `enqueue_many()` inserts in the order of the keys' digests, and numbers the calls afterwards.
    last, first = OutboxEntry.objects.order_by("id")
    last.position, first.position = first.pk, last.pk
    OutboxEntry.objects.bulk_update([last, first], ["position"])
    call_command(project.Command(), "--export", file, stdout=io.StringIO())

    call_command(
        ServerCommand(), f"--outbox={namespace.application.name}/{namespace.name}={file}", stdout=io.StringIO()
    )

    assert Task.objects.get(state="SCHEDULED").payload == '"last"'


def test_a_project_without_a_node_is_told_to_export():
    with pytest.raises(CommandError, match="--export FILE"):
        call_command(project.Command())
