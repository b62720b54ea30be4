"""Describes the refusals for an alert, whichever relay sent them.

Like every alert, the text has no arguments, keys or error messages.
"""

from datetime import UTC, datetime
from typing import NamedTuple

from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry, OutboxState
from orbit_sdk.contrib.django.outbox.entries import database, decode_request, resendable
from orbit_sdk.errors import InvalidRequest


class Refusals(NamedTuple):
    text: str
    latest_at: datetime
    has_entries: bool


def find_refusals(destination: str) -> Refusals | None:
    refused = {"state": OutboxState.REFUSED, "destination": destination}
    commands = OutboxCommand.objects.using(database()).filter(**refused)
    changes = commands.filter(action=OutboxCommand.Action.SCHEDULE)
    commands = commands.exclude(action=OutboxCommand.Action.SCHEDULE)
    entries = resendable(OutboxEntry.objects.using(database()).filter(destination=destination))
    paragraphs, times = [], []
    entry = entries.order_by("updated_at").last()
    if entry is not None:
        paragraphs.append(f"Tasks: {entries.count()}\nLatest: {_handler_of(entry)} ({entry.error_code})")
        times.append(entry.updated_at)
    command = commands.order_by("next_attempt_at").last()  # For a refused command, this is the time of the refusal.
    if command is not None:
        latest = f"a {command.action.lower()} for the task {command.reference} ({command.error_code})"
        paragraphs.append(f"Cancels and signals: {commands.count()}\nLatest: {latest}")
        times.append(command.next_attempt_at)
    change = changes.order_by("next_attempt_at").last()
    if change is not None:
        # The schedule's name begins with that of its task. The part after the colon often identifies a customer.
        task_name = change.name.partition(":")[0]
        paragraphs.append(f"Changes of schedules: {changes.count()}\nLatest: {task_name} ({change.error_code})")
        times.append(change.next_attempt_at)
    if not times:
        return None
    return Refusals("\n\n".join(paragraphs), max(times).astimezone(UTC), has_entries=entry is not None)


def _handler_of(entry: OutboxEntry) -> str:
    try:
        return decode_request(entry.request).handler
    except InvalidRequest:
        return f"the unreadable entry {entry.pk}"
