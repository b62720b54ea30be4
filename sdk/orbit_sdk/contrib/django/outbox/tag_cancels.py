"""Stores a cancel for each task that has a tag now, so that no clock has to tell which tasks came later."""

from collections.abc import Collection, Iterable, Mapping

from django.db import transaction
from django.db.models import Q

from orbit_sdk.contrib.django.defining.payloads import read_payload
from orbit_sdk.contrib.django.models import CANCELED, CANCELING, OutboxState
from orbit_sdk.contrib.django.outbox import cancels, entries
from orbit_sdk.contrib.django.outbox.tags import entries_with_tag, tags_in
from orbit_sdk.contrib.django.outbox.unsent_tagged import CURRENT, UnsentEntries
from orbit_sdk.errors import NotFound, PermissionDenied
from orbit_sdk.limits import PAGE_LIMIT_MAX
from orbit_sdk.models.tasks import Task
from orbit_sdk.shared import follow_up_keys
from orbit_sdk.shared.outbox import tree_cancels
from orbit_sdk.shared.outbox.commands import CANCELS_MAX
from orbit_sdk.states import TaskState
from orbit_sdk.tasks.reading import TaskReader
from orbit_sdk.tasks.tag_search import CANCELABLE, TagSearch

_ENTRIES_PER_TASK = 100  # Reading a task costs about as much as reading this many entries.


def cancel_all(reader: TaskReader, tag: str, reason: str | None, destination: str) -> None:
    """Store the cancels in the caller's transaction. They spare what an earlier cancel of the same tasks has caused."""
    alias = entries.database()
    with transaction.atomic(using=alias):
        entries.begin_writing(alias)
        outbox = UnsentEntries(tag, destination)
        keys, unsent = _unsent(outbox, destination)  # first, or an entry that is sent meanwhile would be missed
        parents = reader.cancelable_with_tag(tag)
        spared = _caused_by_cancels(
            reader,
            tag,
            calls=[*((key, "") for key in keys), *_sent_follow_ups(reader, outbox, tag, destination, parents)],
            among={*parents, *parents.values(), *unsent},
        )
        handled_parents = {*parents, *spared}
        topmost = {task_id: None for task_id in sorted(parents) if parents[task_id] not in handled_parents}
        tasks = [(target, entry) for target, entry in {**topmost, **unsent}.items() if target not in spared]
        payload = tree_cancels.payload_of(reason)
        payload["tree"]["scope"] = "TAGGED"  # If a task becomes UNKNOWN meanwhile, its descendants are still canceled.
        for first in range(0, len(tasks), CANCELS_MAX):
            cancels.store(dict(tasks[first : first + CANCELS_MAX]), payload, destination)


def _unsent(outbox: UnsentEntries, destination: str) -> tuple[list[str], dict[str, cancels.Entry]]:
    """Return the keys of the entries that can be canceled, and the entries by reference, oldest first."""
    states = (OutboxState.PENDING, OutboxState.REFUSED)
    is_cancelable = Q(state__in=states) & ~Q(error_code__in=(CANCELING, CANCELED))
    rows = sorted(outbox.columns(CURRENT, is_cancelable, "pk", "key", "state"))
    by_reference = {entries.reference_of(key): cancels.Entry(pk, state, destination, "") for pk, key, state in rows}
    return [key for _, key, _ in rows], by_reference


def _sent_follow_ups(
    reader: TaskReader, outbox: UnsentEntries, tag: str, destination: str, parents: Mapping[str, str | None]
) -> list[tuple[str, str]]:
    """Return keys and task IDs of entries, including every follow-up call among the tasks and their parents.

    If the tag has many entries, it is cheaper to find the entry of each task.
    """
    topmost = {parent_id or task_id for task_id, parent_id in parents.items() if parent_id not in parents}
    if not topmost:
        return []
    if outbox.has_more_entries_than(len(topmost) * _ENTRIES_PER_TASK):
        references = _references(reader, tag, topmost)
        if references is not None:
            return [(entry.key, entry.task_id) for entry in map(entries.find, references) if entry is not None]
    is_follow_up = Q(*(("key__startswith", prefix) for prefix in follow_up_keys.PREFIXES), _connector=Q.OR)
    return list(
        entries_with_tag(tag, entries.database(), destination).filter(is_follow_up).values_list("key", "task_id")
    )


def _references(reader: TaskReader, tag: str, task_ids: Collection[str]) -> list[str] | None:
    """Return the references of those tasks that may have an entry, or None if one of them cannot be read."""
    tasks = [task for task_id in task_ids if (task := _find(reader, task_id)) is not None]
    references: dict[str, str | None] = {}
    for task in tasks:
        if not (task.parent_task_id or task.replayed_from or task.plan_id):
            call = read_payload(task.payload)
            references[task.task_id] = None if call is None else call.reference
    if None in references.values():  # Only a Django task's payload has it, but Orbit's tables have it for all.
        for found in reader.with_tag(TagSearch(tag, PAGE_LIMIT_MAX, states=CANCELABLE)):
            if found.reference is not None and found.task.task_id in references:
                references[found.task.task_id] = found.reference
    known = [reference for reference in references.values() if reference is not None]
    return known if len(known) == len(references) else None


def _caused_by_cancels(
    reader: TaskReader, tag: str, *, calls: Iterable[tuple[str, str]], among: Collection[str | None]
) -> set[str]:
    """Return the references and task IDs of the `on_failure` and `on_settled` calls of canceled tasks with the tag.

    `calls` has keys and task IDs. It examines only those whose reference or task ID is `among` these.
    """
    caused: set[str] = set()
    for key, task_id in set(calls):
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
