"""Stores the change of a schedule in the current transaction, as a command that a relay delivers."""

import json

from django.utils import timezone

from orbit_sdk.contrib.django.destinations import destination_of
from orbit_sdk.contrib.django.models import OutboxCommand
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.contrib.django.outbox.wakeups import wake_relay_on_commit
from orbit_sdk.shared.outbox import erasures, schedules
from orbit_sdk.tasks.named_schedules import ScheduleChange


def store(name: str, change: ScheduleChange, *, backend: str | None = None) -> None:
    """`name` lacks the task's name, so changes stay in order when the task is renamed. Raises InvalidRequest."""
    alias, destination, now = entries.database(), destination_of(backend), timezone.now()
    request = None if change.task is None else entries.encode_request(change.task)
    OutboxCommand.objects.using(alias).create(
        reference=entries.digest_of(f"schedule\0{name}")[:32],
        destination=destination,
        action=schedules.ACTION,
        state=erasures.STATE,
        name=change.name,
        payload=json.dumps({"deleted": change.deleted, "times": change.times, "request": request}),
        next_attempt_at=now,
        created_at=now,
    )
    wake_relay_on_commit(alias, destination)
