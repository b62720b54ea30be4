"""Cancels all tasks with a tag, by storing a command for each. `UnsentEntries` also serves the search for results.

The *targets* are the tasks and unsent entries that have the tag now, so later calls are unaffected. A task is named by
its task ID, and an unsent entry by its reference. Orbit looks up a task by either.

Canceling a task can cause a follow-up task, such as its `on_failure`, which must run. But the follow-up inherits the
tag, so a second cancel of that tag would find it, and must *spare* it. Only the idempotency key of its outbox entry
shows that a task is a follow-up, and which task was its cause.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import batched, islice
from typing import Any

from django.db import transaction
from django.db.models import Case, OuterRef, Q, QuerySet, Subquery, When

from orbit_sdk.contract import idempotency_keys
from orbit_sdk.contract.limits import PAGE_LIMIT_MAX
from orbit_sdk.contract.outbox import tree_cancels
from orbit_sdk.contract.outbox.commands import CANCELS_MAX
from orbit_sdk.contract.outbox.rows import CANCEL_REFUSED
from orbit_sdk.contract.outbox.table import BEFORE_ALL_KEYS
from orbit_sdk.contrib.django.defining.payloads import read_payload
from orbit_sdk.contrib.django.models import OutboxEntry, OutboxState, OutboxTag
from orbit_sdk.contrib.django.outbox import controls, entries
from orbit_sdk.contrib.django.outbox.indexes import entries_with_tag, tags_in
from orbit_sdk.encoding.names import reference_of
from orbit_sdk.errors import NotFound, PermissionDenied
from orbit_sdk.models.tasks import Task
from orbit_sdk.states import TaskState
from orbit_sdk.tasks.reading import CANCELABLE, TagSearch, TaskReader

_ENTRIES_PER_TASK = 100  # Reading a task costs about as much as reading this many entries.

FIRST_ROWS = 50  # in the first read of `UnsentEntries`
GROWTH = 4  # Each later read is this many times as large as the one before.
IDS_PER_QUERY = 900  # Old SQLite takes at most 999 parameters.

# The `ranges` for `UnsentEntries`, which are parts of the index by state, destination and `fairness_hash`. CURRENT has
# the unsent entries that were not superseded. Releases before 2.0 gave superseded entries the lowest hash,
# BEFORE_ALL_KEYS, so it skips them without reading them. That hash of an entry's queue and fairness key is never lower,
# so REFUSED_OR_SUPERSEDED has every REFUSED entry.
CURRENT = (
    Q(state=OutboxState.PENDING, fairness_hash__gt=BEFORE_ALL_KEYS),
    Q(state=OutboxState.REFUSED, fairness_hash__gt=BEFORE_ALL_KEYS),
)
REFUSED_OR_SUPERSEDED = (Q(state=OutboxState.REFUSED, fairness_hash__gte=BEFORE_ALL_KEYS),)


def cancel_all(reader: TaskReader, tag: str, reason: str | None, destination: str) -> None:
    alias = entries.database()
    if not transaction.get_autocommit(alias):
        entries.begin_writing(alias)  # On SQLite, a transaction that reads first cannot wait for the write lock.
    # Reading Orbit can be slow, so it precedes this function's own transaction.
    targets = _find_targets(reader, tag, destination)
    payload = tree_cancels.payload_of(reason, scope="TAGGED", tag=tag)
    with transaction.atomic(using=alias):
        entries.begin_writing(alias)
        for batch in batched(targets, CANCELS_MAX, strict=False):
            controls.store_cancels(dict(batch), payload, destination)


def _find_targets(reader: TaskReader, tag: str, destination: str) -> list[tuple[str, controls.EntryState | None]]:
    """Return each target's task ID or reference, with its entry's state if it is unsent."""
    tagged_entries = UnsentEntries(tag, destination)
    # The outbox is read before Orbit, or an entry that is sent meanwhile would be missed.
    unsent_keys, unsent_by_reference = _unsent(tagged_entries, destination)
    parent_id_by_task = reader.cancelable_with_tag(tag)

    # Collect the key and the task ID of each possible follow-up. An unsent entry has no task ID.
    calls = [(key, "") for key in unsent_keys]
    calls += _sent_follow_ups(reader, tagged_entries, tag, destination, parent_id_by_task)
    relevant_ids = {*parent_id_by_task, *parent_id_by_task.values(), *unsent_by_reference}
    spared_ids = _caused_by_cancels(reader, tag, calls=calls, among=relevant_ids)

    # A child needs no cancel of its own: it is canceled or spared together with its parent.
    handled_parents = {*parent_id_by_task, *spared_ids}
    candidates: dict[str, controls.EntryState | None] = {}
    for task_id in sorted(parent_id_by_task):
        if parent_id_by_task[task_id] not in handled_parents:
            candidates[task_id] = None
    candidates.update(unsent_by_reference)
    return [(target, entry) for target, entry in candidates.items() if target not in spared_ids]


def _unsent(tagged_entries: UnsentEntries, destination: str) -> tuple[list[str], dict[str, controls.EntryState]]:
    """Return the keys of the cancelable unsent entries, and their states by reference."""
    states = (OutboxState.PENDING, OutboxState.REFUSED)
    is_cancelable = Q(state__in=states) & (Q(canceled_at=None) | Q(error_code=CANCEL_REFUSED))
    rows = sorted(tagged_entries.columns(CURRENT, is_cancelable, "pk", "key", "state"))
    by_reference = {
        entries.reference_of(key): controls.EntryState(pk, state, destination, "") for pk, key, state in rows
    }
    return [key for _, key, _ in rows], by_reference


def _sent_follow_ups(
    reader: TaskReader,
    tagged_entries: UnsentEntries,
    tag: str,
    destination: str,
    parent_id_by_task: Mapping[str, str | None],
) -> list[tuple[str, str]]:
    """Return the key and the task ID of at least every follow-up among these tasks and their parents.

    Usually this scans the tag's entries. If they far outnumber the tasks, it looks up each task's entry instead.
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
    is_follow_up = Q(*(("key__startswith", prefix) for prefix in idempotency_keys.FOLLOW_UP_PREFIXES), _connector=Q.OR)
    return list(
        entries_with_tag(tag, entries.database(), destination).filter(is_follow_up).values_list("key", "task_id")
    )


def _references(reader: TaskReader, tag: str, task_ids: Collection[str]) -> list[str] | None:
    """Return the references of the tasks that went through the outbox, or None if one cannot be found out."""
    tasks = [_find(reader, task_id) for task_id in task_ids]
    references: dict[str, str | None] = {}
    for task in tasks:
        if task is None:
            continue
        bypassed_outbox = task.parent_task_id or task.replayed_from or task.plan_id
        if not bypassed_outbox:
            call = read_payload(task.payload)
            references[task.task_id] = None if call is None else call.reference
    # Only a Django task's payload shows its reference. A search in a derived database finds the others.
    if None in references.values():
        for match in reader.with_tag(TagSearch(tag, PAGE_LIMIT_MAX, states=CANCELABLE)):
            if match.reference is not None and match.task.task_id in references:
                references[match.task.task_id] = match.reference
    known = [reference for reference in references.values() if reference is not None]
    return known if len(known) == len(references) else None


def _caused_by_cancels(
    reader: TaskReader, tag: str, *, calls: Iterable[tuple[str, str]], among: Collection[str | None]
) -> set[str]:
    """Return the references and task IDs of the follow-ups to spare.

    `calls` has each entry's key and task ID, which is empty if it is unsent. Checking a cause takes a read, so only
    entries whose reference or task ID is in `among` are checked.
    """
    follow_up_ids: set[str] = set()
    for key, task_id in set(calls):
        reference, cause_id = entries.reference_of(key), idempotency_keys.cause_in(key)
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
    """Return whether a follow-up's cause, given by task ID or reference, has the tag and was canceled or asked to stop.

    A refused entry counts as canceled too. Its refusal has already caused the follow-up, and canceling the entry causes
    no second one. Unless the first is spared, none would run.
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


class UnsentEntries:
    """Finds the unsent entries that have a tag and meet a `condition`.

    There is an index by tag and one by state, but none by both, and either set can be large. So `_ids` reads growing
    parts of both in turn, until one of them ends. `ranges`, the parts of the index by state, must contain every match.
    """

    def __init__(self, tag: str, destination: str) -> None:
        self._entries = OutboxEntry.objects.using(entries.database())
        self._tag_rows = OutboxTag.objects.using(entries.database()).filter(digest=reference_of(tag))
        self._destination = destination
        # Every search begins with the tag's newest entries, so they are queried once, here.
        self._newest = self._tagged_before(None, FIRST_ROWS)

    def newest_first(self, ranges: tuple[Q, ...], condition: Q, *, before: int | None) -> Iterator[OutboxEntry]:
        """Yield the matching entries whose IDs are below `before`."""
        for batch in self._batches(ranges, condition, before, FIRST_ROWS):
            yield from batch.order_by("-pk")

    def columns(self, ranges: tuple[Q, ...], condition: Q, *columns: str) -> Iterator[tuple[Any, ...]]:
        for batch in self._batches(ranges, condition, None, IDS_PER_QUERY):
            yield from batch.values_list(*columns)

    def _batches(
        self, ranges: tuple[Q, ...], condition: Q, before: int | None, size: int
    ) -> Iterator[QuerySet[OutboxEntry]]:
        # Inside CASE, the condition cannot make the planner prefer another index to the primary key.
        matches = Case(When(Q(condition, destination=self._destination), then=True), default=False)
        matching = self._entries.alias(matches=matches).filter(matches=True)
        entry_ids = self._ids(ranges, before)
        while batch := list(islice(entry_ids, size)):
            yield matching.filter(pk__in=batch)
            size = min(size * GROWTH, IDS_PER_QUERY)  # The condition may reject thousands of candidates.

    def _ids(self, ranges: tuple[Q, ...], before: int | None) -> Iterator[int]:
        """Yield the IDs of the tag's entries that may match, newest first."""
        count = FIRST_ROWS
        tagged = self._newest if before is None else self._tagged_before(before, count)
        while True:
            yield from (entry_id for entry_id, state in tagged if state in (OutboxState.PENDING, OutboxState.REFUSED))
            if len(tagged) < count:
                return
            before, _state = tagged[-1]
            unsent = [row for index_range in ranges for row in self._in_range(index_range)[:count]]
            if len(unsent) < count:  # These are all the entries in the ranges, so they include the remaining matches.
                yield from sorted({pk for pk, has_tag in unsent if has_tag and pk < before}, reverse=True)
                return
            count *= GROWTH
            tagged = self._tagged_before(before, count)

    def _tagged_before(self, before: int | None, count: int) -> list[tuple[int, str | None]]:
        """Return the ID and the state of the tag's newest `count` entries below the ID `before`."""
        rows = self._tag_rows if before is None else self._tag_rows.filter(entry_id__lt=before)
        state = Subquery(self._entries.filter(pk=OuterRef("entry_id")).values("state"))
        return list(rows.order_by("-entry_id").values_list("entry_id", state)[:count])

    def _in_range(self, index_range: Q) -> QuerySet[OutboxEntry, tuple[int, int | None]]:
        """Query each entry's ID, with a value that is None if it lacks the tag."""
        has_tag = Subquery(self._tag_rows.filter(entry_id=OuterRef("pk")).values("entry_id")[:1])
        in_range = self._entries.filter(index_range, destination=self._destination)
        # The order is that of the index, so that the planner does not scan the table.
        return in_range.order_by("fairness_hash", "next_attempt_at", "pk").values_list("pk", has_tag)

    def has_more_entries_than(self, count: int) -> bool:
        """Return whether the tag has more than `count` entries, sent or not. `count` must be at least FIRST_ROWS."""
        return len(self._newest) == FIRST_ROWS and self._tag_rows.order_by("-entry_id")[count:].exists()
