"""Stores the change of a schedule as a command."""

import json

from django.utils import timezone

from orbit_sdk.contrib.django.destinations import destination_of
from orbit_sdk.contrib.django.models import OutboxCommand
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.contrib.django.outbox.wakeups import due_time_of_command, wake_relay_on_commit
from orbit_sdk.tasks.named_schedules import ScheduleChange


def store(name: str, change: ScheduleChange, *, backend: str | None = None) -> None:
    """Store the change.

    Unlike `change.name`, `name` lacks the task's name, so that changes stay in order when the task is renamed.
    """
    alias, destination, now = entries.database(), destination_of(backend), timezone.now()
    request = None if change.task is None else entries.encode_request(change.task)
    # The command concerns no task, so its reference is a digest that groups the changes of one schedule.
    reference = entries.digest_of(f"schedule\0{name}")[:32]
    members: dict[str, object] = {"deleted": change.deleted, "times": change.times, "request": request}
    if change.own_options is not None:
        members["own_options"] = change.own_options
    OutboxCommand.objects.using(alias).create(
        reference=reference,
        destination=destination,
        action=OutboxCommand.Action.SCHEDULE,
        name=change.name,
        payload=json.dumps(members),
        next_attempt_at=due_time_of_command(alias, now),
        created_at=now,
    )
    wake_relay_on_commit(alias, destination)
