"""Cancels all tasks with a tag through the outbox.

It stores a cancel for each task that has the tag now, so later ones are unaffected without any comparison of times. The
follow-up tasks of canceled tasks are spared: they inherit the tag, so a repeated cancel would reach them.
"""

from collections.abc import Collection, Iterable, Mapping

from django.db import transaction
from django.db.models import Q

from orbit_sdk.contract import follow_up_keys
from orbit_sdk.contract.limits import PAGE_LIMIT_MAX
from orbit_sdk.contract.outbox import tree_cancels
from orbit_sdk.contract.outbox.commands import CANCELS_MAX
from orbit_sdk.contract.outbox.rows import CANCEL_REFUSED
from orbit_sdk.contrib.django.defining.payloads import read_payload
from orbit_sdk.contrib.django.models import OutboxState
from orbit_sdk.contrib.django.outbox import cancels, entries
from orbit_sdk.contrib.django.outbox.tags import entries_with_tag, tags_in
from orbit_sdk.contrib.django.outbox.unsent_tagged import CURRENT, UnsentEntries
from orbit_sdk.errors import NotFound, PermissionDenied
from orbit_sdk.models.tasks import Task
from orbit_sdk.states import TaskState
from orbit_sdk.tasks.reading import TaskReader
from orbit_sdk.tasks.tag_search import CANCELABLE, TagSearch

_ENTRIES_PER_TASK = 100  # Reading a task costs about as much as reading this many entries.


def cancel_all(reader: TaskReader, tag: str, reason: str | None, destination: str) -> None:
    alias = entries.database()
    with transaction.atomic(using=alias):
        entries.begin_writing(alias)
        targets = _find_targets(reader, tag, destination)
        payload = tree_cancels.payload_of(reason, scope="TAGGED", tag=tag)
        for first in range(0, len(targets), CANCELS_MAX):
            cancels.store(dict(targets[first : first + CANCELS_MAX]), payload, destination)


def _find_targets(reader: TaskReader, tag: str, destination: str) -> list[tuple[str, cancels.Entry | None]]:
    """Return (task ID, None) for each task in Orbit, and (reference, entry) for each unsent one."""
    tagged_entries = UnsentEntries(tag, destination)
    # The outbox is read before Orbit, or an entry that is sent meanwhile would be missed.
    unsent_keys, unsent_by_reference = _unsent(tagged_entries, destination)
    parent_id_by_task = reader.cancelable_with_tag(tag)

    calls = [(key, "") for key in unsent_keys]
    calls += _sent_follow_ups(reader, tagged_entries, tag, destination, parent_id_by_task)
    relevant_ids = {*parent_id_by_task, *parent_id_by_task.values(), *unsent_by_reference}
    spared_ids = _caused_by_cancels(reader, tag, calls=calls, among=relevant_ids)

    # A child needs no cancel of its own: it is canceled or spared together with its parent.
    handled_parents = {*parent_id_by_task, *spared_ids}
    candidates: dict[str, cancels.Entry | None] = {}
    for task_id in sorted(parent_id_by_task):
        if parent_id_by_task[task_id] not in handled_parents:
            candidates[task_id] = None
    candidates.update(unsent_by_reference)
    return [(target, entry) for target, entry in candidates.items() if target not in spared_ids]


def _unsent(tagged_entries: UnsentEntries, destination: str) -> tuple[list[str], dict[str, cancels.Entry]]:
    states = (OutboxState.PENDING, OutboxState.REFUSED)
    is_cancelable = Q(state__in=states) & (Q(canceled_at=None) | Q(error_code=CANCEL_REFUSED))
    rows = sorted(tagged_entries.columns(CURRENT, is_cancelable, "pk", "key", "state"))
    by_reference = {entries.reference_of(key): cancels.Entry(pk, state, destination, "") for pk, key, state in rows}
    return [key for _, key, _ in rows], by_reference


def _sent_follow_ups(
    reader: TaskReader,
    tagged_entries: UnsentEntries,
    tag: str,
    destination: str,
    parent_id_by_task: Mapping[str, str | None],
) -> list[tuple[str, str]]:
    """Return the key and the task ID of at least every follow-up among these tasks and their parents.

    If the tag has many entries but few unfinished tasks, it is cheaper to look up each task's entry.
    """
    # Child tasks bypass the outbox, so only the top of a tree can have an entry. It may be a finished parent.
    top_ids = set()
    for task_id, parent_id in parent_id_by_task.items():
        if parent_id not in parent_id_by_task:
            top_ids.add(parent_id or task_id)
    if not top_ids:
        return []
    if tagged_entries.has_more_entries_than(len(top_ids) * _ENTRIES_PER_TASK):
        references = _references(reader, tag, top_ids)
        if references is not None:
            return [(entry.key, entry.task_id) for entry in map(entries.find, references) if entry is not None]
    is_follow_up = Q(*(("key__startswith", prefix) for prefix in follow_up_keys.PREFIXES), _connector=Q.OR)
    return list(
        entries_with_tag(tag, entries.database(), destination).filter(is_follow_up).values_list("key", "task_id")
    )


def _references(reader: TaskReader, tag: str, task_ids: Collection[str]) -> list[str] | None:
    """Return the tasks' references, or None if one is unknown. Tasks that bypassed the outbox are left out."""
    tasks = [_find(reader, task_id) for task_id in task_ids]
    references: dict[str, str | None] = {}
    for task in tasks:
        if task is None:
            continue
        bypassed_outbox = task.parent_task_id or task.replayed_from or task.plan_id
        if not bypassed_outbox:
            call = read_payload(task.payload)
            references[task.task_id] = None if call is None else call.reference
    # Only a Django task's payload shows its reference. A search of Orbit's tables returns the others too.
    if None in references.values():
        for match in reader.with_tag(TagSearch(tag, PAGE_LIMIT_MAX, states=CANCELABLE)):
            if match.reference is not None and match.task.task_id in references:
                references[match.task.task_id] = match.reference
    known = [reference for reference in references.values() if reference is not None]
    return known if len(known) == len(references) else None


def _caused_by_cancels(
    reader: TaskReader, tag: str, *, calls: Iterable[tuple[str, str]], among: Collection[str | None]
) -> set[str]:
    """Return the references and task IDs of the follow-ups of canceled tasks with the tag.

    `calls` has pairs of a key and a task ID, which is empty for an unsent entry.
    """
    follow_up_ids: set[str] = set()
    for key, task_id in set(calls):
        reference, cause_id = entries.reference_of(key), follow_up_keys.cause_in(key)
        if cause_id is None or (reference not in among and task_id not in among):
            continue
        if _was_canceled(reader, cause_id, tag):
            follow_up_ids.add(reference)
            if task_id:
                follow_up_ids.add(task_id)
            else:  # Orbit may have the task, although the relay has yet to record the receipt.
                task_in_orbit = _find(reader, reference)
                if task_in_orbit is not None:
                    follow_up_ids.add(task_in_orbit.task_id)
    return follow_up_ids


def _was_canceled(reader: TaskReader, task_id: str, tag: str) -> bool:
    """Return whether the task has the tag, and was canceled or asked to stop.

    A refused entry counts too. It is about to be canceled, and its cancel causes no follow-up of its own.
    """
    task = _find(reader, task_id)
    if task is not None and tag in task.tags and (task.state is TaskState.CANCELED or task.cancel_requested):
        return True
    entry = entries.find(task_id)
    if entry is None or entry.state == OutboxState.SENT:
        return False
    return (entry.state == OutboxState.REFUSED or entry.canceled_at is not None) and tag in tags_in(entry.request)


def _find(reader: TaskReader, task_id: str) -> Task | None:
    try:
        return reader.task(task_id)
    except NotFound, PermissionDenied:
        return None
