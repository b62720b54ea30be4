"""Stores a cancel for each task that has a tag now, so that no clock has to tell which tasks came later."""

from django.db import transaction

from orbit_sdk.contrib.django.models import CANCELED, CANCELING, OutboxState
from orbit_sdk.contrib.django.outbox import cancels, entries
from orbit_sdk.contrib.django.outbox.tags import entries_with_tag
from orbit_sdk.shared.outbox import tree_cancels
from orbit_sdk.shared.outbox.commands import CANCELS_MAX
from orbit_sdk.tasks.reading import TaskReader


def cancel_all(reader: TaskReader, tag: str, reason: str | None, destination: str) -> None:
    alias = entries.database()
    with transaction.atomic(using=alias):
        entries.begin_writing(alias)
        unsent = _unsent(tag, alias, destination)  # first, or an entry that is sent meanwhile would be missed
        parents = reader.cancelable_with_tag(tag)
        topmost = [(task_id, None) for task_id, parent_id in parents.items() if parent_id not in parents]
        tasks = [*topmost, *unsent.items()]
        for first in range(0, len(tasks), CANCELS_MAX):
            cancels.store(dict(tasks[first : first + CANCELS_MAX]), tree_cancels.payload_of(reason), destination)


def _unsent(tag: str, alias: str, destination: str) -> dict[str, cancels.Entry]:
    unsent = entries_with_tag(tag, alias, destination).filter(state__in=(OutboxState.PENDING, OutboxState.REFUSED))
    rows = unsent.exclude(error_code__in=(CANCELING, CANCELED)).values_list("pk", "key", "state")
    return {entries.reference_of(key): cancels.Entry(pk, state, destination, "") for pk, key, state in sorted(rows)}
