"""Stores the change of a schedule in the current transaction, as a command that a relay delivers.

During an upgrade, a relay of 1.8.0 may refuse a change because it does not know tags or sequences. A newer relay then
sends the change again, but must not do so if the schedule has been changed once more since. So such a change is marked
as the schedule's latest, the next change removes the mark, and only a marked change is sent again.
"""

import json

from django.utils import timezone

from orbit_sdk.contrib.django.destinations import destination_of
from orbit_sdk.contrib.django.models import OutboxCommand
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.contrib.django.outbox.wakeups import wake_relay_on_commit
from orbit_sdk.shared.outbox import erasures, schedules
from orbit_sdk.shared.outbox.too_old import LATEST_CHANGE
from orbit_sdk.tasks.named_schedules import ScheduleChange


def store(name: str, change: ScheduleChange, *, backend: str | None = None) -> None:
    """Store the change as a command. Raises InvalidRequest.

    `name` identifies the schedule without its task's name, so that changes stay in order when the task is renamed.
    `change.name` is the name that the schedule has in Orbit.
    """
    alias, destination, now = entries.database(), destination_of(backend), timezone.now()
    request = None if change.task is None else entries.encode_request(change.task)
    # The command concerns no task, so its reference is a digest that groups the changes of one schedule.
    reference = entries.digest_of(f"schedule\0{name}")[:32]
    members: dict[str, object] = {"deleted": change.deleted, "times": change.times, "request": request}
    if change.own_options is not None:
        members["own_options"] = change.own_options
    payload = json.dumps(members)
    if change.task is not None and (change.task.tags or change.task.sequence_key):
        # The mark, LATEST_CHANGE, is the start of a JSON object with the extra member `"latest": true`.
        payload = LATEST_CHANGE + payload.removeprefix("{")
    _supersede_earlier(alias, destination, reference, change.name)
    OutboxCommand.objects.using(alias).create(
        reference=reference,
        destination=destination,
        action=schedules.ACTION,
        state=erasures.STATE,  # DEFERRED, as for erasures, because relays of earlier releases ignore that state
        name=change.name,
        payload=payload,
        next_attempt_at=now,
        created_at=now,
    )
    wake_relay_on_commit(alias, destination)


def _supersede_earlier(alias: str, destination: str, reference: str, plan_name: str) -> None:
    """Remove the mark from the schedule's stored changes, so that resending one cannot undo the new change."""
    entries.begin_writing(alias)  # On SQLite, this takes the write lock before the first read.
    commands = OutboxCommand.objects.using(alias)
    for earlier in commands.filter(reference=reference, name=plan_name, payload__startswith=LATEST_CHANGE):
        if earlier.destination == destination:
            commands.filter(pk=earlier.pk).update(payload="{" + earlier.payload.removeprefix(LATEST_CHANGE))
