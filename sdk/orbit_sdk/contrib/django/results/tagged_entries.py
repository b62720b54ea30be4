"""Reads the outbox entries that match a search by tag.

A task in Orbit needs its entry too, for the result's id and the time of the call.
"""

from collections.abc import Iterator, Sequence
from datetime import datetime

from django.db.models import Q

from orbit_sdk.contrib.django.models import OutboxEntry, OutboxState
from orbit_sdk.contrib.django.outbox import cancels, entries
from orbit_sdk.contrib.django.outbox.indexes import entries_with_tag
from orbit_sdk.contrib.django.outbox.tag_cancels import CURRENT, REFUSED_OR_SUPERSEDED, UnsentEntries
from orbit_sdk.contrib.django.results.building import project_time, reference_in
from orbit_sdk.encoding.jsoncodec import decode, encode_text
from orbit_sdk.models.tasks import Task
from orbit_sdk.states import TaskState
from orbit_sdk.tasks.reading import FoundTask, TagSearch


def is_waiting(entry: OutboxEntry) -> bool:
    return entry.state == OutboxState.PENDING


def _is_sensitive_call(task: Task) -> bool:
    # Children, replays and scheduled runs have no entry.
    return bool(task.sensitive) and not (task.parent_task_id or task.replayed_from or task.plan_id)


class TaggedEntries:
    """The entries that match a search. Two values say where it continues, depending on the last result seen:

    last result        `before`     `search.before`
    none               None         None
    a waiting entry    the entry    None
    a failed entry     the entry    the entry's time
    a task in Orbit    None         the task
    """

    def __init__(self, search: TagSearch, destination: str, before: OutboxEntry | None) -> None:
        self._search = search
        self._before = before
        self._tagged = entries_with_tag(search.tag, entries.database(), destination)
        self._unsent = UnsentEntries(search.tag, destination)

    def waiting(self) -> Iterator[OutboxEntry]:
        # Waiting entries are listed first. A search that continues after a task or a time has passed them all.
        if self._search.before is None and self._wants(TaskState.READY):
            yield from self._newest_first(CURRENT, Q(state=OutboxState.PENDING), self._before)

    def failed(self) -> Iterator[OutboxEntry]:
        failed = Q(state=OutboxState.REFUSED)
        position = self._search.before
        if isinstance(position, Task):  # The last result was a task, so newer failed entries have been listed.
            failed &= Q(created_at__lte=project_time(position.created_at))
        if self._wants(TaskState.FAILED):
            # After a waiting entry, the failed entries begin at the newest.
            was_last_result_failed = isinstance(position, datetime)
            last_failed = self._before if was_last_result_failed else None
            yield from self._newest_first(REFUSED_OR_SUPERSEDED, failed, last_failed)

    def of_tasks(self, found: Sequence[FoundTask]) -> dict[str, OutboxEntry]:
        by_task_id = self._by_reference(found)
        # A sensitive task hides the payload that has its reference, so its entry is found by the task's ID.
        hidden_ids = [
            match.task.task_id for match in found if match.reference is None and _is_sensitive_call(match.task)
        ]
        # Several calls of a unique task can share one task. The oldest entry is read last, and so replaces the others.
        for entry in self._tagged.filter(task_id__in=hidden_ids).order_by("-pk"):
            by_task_id[entry.task_id] = entry
        return by_task_id

    def _by_reference(self, found: Sequence[FoundTask]) -> dict[str, OutboxEntry]:
        task_id_by_reference = {}
        for match in found:
            reference = match.reference or reference_in(match.task)
            if reference:
                task_id_by_reference[reference] = match.task.task_id

        task_id_by_entry_id = {}
        for reference, entry_columns in cancels.find_entries(task_id_by_reference).items():
            task_id_by_entry_id[entry_columns.pk] = task_id_by_reference[reference]

        by_task_id = {}
        for entry in OutboxEntry.objects.using(self._tagged.db).filter(pk__in=task_id_by_entry_id):
            task_id = task_id_by_entry_id[entry.pk]
            # Orbit may have accepted a waiting entry whose task ID the relay has yet to store.
            if is_waiting(entry) or entry.task_id == task_id:
                by_task_id[task_id] = entry
        return by_task_id

    def _wants(self, state: TaskState) -> bool:
        return not self._search.states or state in self._search.states

    def _newest_first(
        self, ranges: tuple[Q, ...], condition: Q, last_entry: OutboxEntry | None
    ) -> Iterator[OutboxEntry]:
        handlers = self._search.handlers
        names_handler = Q()
        for handler in handlers:  # This only narrows the query, because a payload can contain the name too.
            names_handler |= Q(request__contains=encode_text(handler))
        before_id = None if last_entry is None else last_entry.pk
        for entry in self._unsent.newest_first(ranges, condition & names_handler, before=before_id):
            if not handlers or decode(entry.request)["handler"] in handlers:
                yield entry
