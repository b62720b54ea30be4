"""Stores a cancel for each task that has a tag now, so that no clock has to tell which tasks came later."""

from collections.abc import Collection

from django.db import transaction
from django.db.models import Q, QuerySet

from orbit_sdk.contrib.django.models import CANCELED, CANCELING, OutboxEntry, OutboxState
from orbit_sdk.contrib.django.outbox import cancels, entries
from orbit_sdk.contrib.django.outbox.tags import entries_with_tag, tags_in
from orbit_sdk.errors import NotFound, PermissionDenied
from orbit_sdk.models.tasks import Task
from orbit_sdk.shared import follow_up_keys
from orbit_sdk.shared.outbox import tree_cancels
from orbit_sdk.shared.outbox.commands import CANCELS_MAX
from orbit_sdk.states import TaskState
from orbit_sdk.tasks.reading import TaskReader


def cancel_all(reader: TaskReader, tag: str, reason: str | None, destination: str) -> None:
    """Store the cancels in the caller's transaction. They spare what an earlier cancel of the same tasks has caused."""
    alias = entries.database()
    with transaction.atomic(using=alias):
        entries.begin_writing(alias)
        tagged = entries_with_tag(tag, alias, destination)
        unsent = _unsent(tagged, destination)  # first, or an entry that is sent meanwhile would be missed
        parents = reader.cancelable_with_tag(tag)
        spared = _caused_by_cancels(reader, tag, tagged, among={*parents, *parents.values(), *unsent})
        handled_parents = {*parents, *spared}
        topmost = {task_id: None for task_id in sorted(parents) if parents[task_id] not in handled_parents}
        tasks = [(target, entry) for target, entry in {**topmost, **unsent}.items() if target not in spared]
        payload = tree_cancels.payload_of(reason)
        payload["tree"]["scope"] = "TAGGED"  # If a task becomes UNKNOWN meanwhile, its descendants are still canceled.
        for first in range(0, len(tasks), CANCELS_MAX):
            cancels.store(dict(tasks[first : first + CANCELS_MAX]), payload, destination)


def _unsent(tagged: QuerySet[OutboxEntry], destination: str) -> dict[str, cancels.Entry]:
    unsent = tagged.filter(state__in=(OutboxState.PENDING, OutboxState.REFUSED))
    rows = unsent.exclude(error_code__in=(CANCELING, CANCELED)).values_list("pk", "key", "state")
    return {entries.reference_of(key): cancels.Entry(pk, state, destination, "") for pk, key, state in sorted(rows)}


def _caused_by_cancels(
    reader: TaskReader, tag: str, tagged: QuerySet[OutboxEntry], *, among: Collection[str | None]
) -> set[str]:
    """Return the references and task IDs of the `on_failure` and `on_settled` calls of canceled tasks with the tag.

    It examines only the calls whose reference or task ID is `among` these.
    """
    is_follow_up = Q(*(("key__startswith", prefix) for prefix in follow_up_keys.PREFIXES), _connector=Q.OR)
    caused: set[str] = set()
    for key, task_id in tagged.filter(is_follow_up).values_list("key", "task_id"):
        reference, cause_id = entries.reference_of(key), follow_up_keys.cause_in(key)
        if cause_id is None or (reference not in among and task_id not in among):
            continue
        if _was_canceled(reader, cause_id, tag):
            caused.add(reference)
            if task_id:
                caused.add(task_id)
            elif (accepted := _find(reader, reference)) is not None:  # The relay has yet to record the receipt.
                caused.add(accepted.task_id)
    return caused


def _was_canceled(reader: TaskReader, task_id: str, tag: str) -> bool:
    """Whether the task has the tag, and was canceled or asked to stop. `task_id` can be a reference."""
    task = _find(reader, task_id)
    if task is not None:
        return tag in task.tags and (task.state is TaskState.CANCELED or task.cancel_requested)
    entry = entries.find(task_id)
    return entry is not None and entry.error_code == CANCELED and tag in tags_in(entry.request)


def _find(reader: TaskReader, task_id: str) -> Task | None:
    try:
        return reader.task(task_id)
    except (NotFound, PermissionDenied):
        return None
