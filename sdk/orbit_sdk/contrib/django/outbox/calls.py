"""Writes calls of tasks, and changes of schedules, to the outbox.

A repeat of the same call gets the earlier entry. `definition` says which differences still count as the same call.
"""

import json
from collections.abc import Sequence

from django.utils import timezone

from orbit_sdk.contrib.django.destinations import destination_of
from orbit_sdk.contrib.django.models import OutboxCommand
from orbit_sdk.contrib.django.outbox import batches, entries
from orbit_sdk.contrib.django.outbox.indexes import keys_of
from orbit_sdk.contrib.django.outbox.wakeups import due_time_of_command, wake_relay_on_commit
from orbit_sdk.errors import InvalidRequest
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.tasks.calls import Outgoing, prefix_call_index
from orbit_sdk.tasks.named_schedules import ScheduleChange
from orbit_sdk.tasks.repeated_calls import Definition


def write_call(call: Outgoing, definition: Definition, backend: str | None = None) -> batches.Written:
    """Write one call, with fewer statements than `write_calls`."""
    submission = call.submission
    if call.is_new:
        return batches.Written(batches.add_new(call.key, submission, backend=backend), [None])
    try:
        entry, is_created = entries.get_or_add(call.key, submission, backend=backend)
    except entries.OutboxConflict as conflict:
        if conflict.entry is None:  # An entry of another destination has the key.
            raise
        entry, is_created = conflict.entry, False
        entries.require_same_call(entry, [submission, *definition.other_forms(call.key, submission)], definition)
    return batches.Written(entry.created_at, [None if is_created else entry])


def write_calls(calls: Sequence[Outgoing], definition: Definition, backend: str | None = None) -> batches.Written:
    new_entries = []
    template = None
    for index, call in enumerate(calls):
        try:
            # The template, a submission without its payload, is encoded once for all calls that share it.
            if call.template is not template:
                template = call.template
                encode = batches.request_encoder(template)
                priority, keys = entries.sending_priority(template), keys_of(template)
            new_entries.append(batches.NewEntry(call.key, call.is_new, encode(call.payload), priority, keys))
        except InvalidRequest as error:
            prefix_call_index(error, index)
            raise

    def other_forms(index: int) -> Sequence[SubmitTask]:
        return definition.other_forms(calls[index].key, calls[index].submission)

    return batches.add_many(new_entries, other_forms, definition, backend=backend)


def store_schedule_change(name: str, change: ScheduleChange, *, backend: str | None = None) -> None:
    """Store the change. `name` lacks the task's name, so that changes stay in order when the task is renamed."""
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
