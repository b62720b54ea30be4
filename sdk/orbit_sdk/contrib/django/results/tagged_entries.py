"""Reads the outbox's part of a search by tag."""

from collections.abc import Iterator, Sequence
from datetime import datetime

from django.db.models import Q

from orbit_sdk.contrib.django.models import CANCELING, OutboxEntry, OutboxState
from orbit_sdk.contrib.django.outbox import cancels, entries
from orbit_sdk.contrib.django.outbox.old_refusals import ENTRY_AWAITS_UPGRADE, is_pending
from orbit_sdk.contrib.django.outbox.tags import entries_with_tag
from orbit_sdk.contrib.django.outbox.unsent_tagged import CURRENT, REFUSED_OR_SUPERSEDED, UnsentEntries
from orbit_sdk.contrib.django.results.building import project_time, reference_in
from orbit_sdk.encoding.jsoncodec import decode, encode_text
from orbit_sdk.models.tasks import Task
from orbit_sdk.states import TaskState
from orbit_sdk.tasks.tag_search import FoundTask, TagSearch


def is_waiting(entry: OutboxEntry) -> bool:
    """Whether the entry is still on its way to Orbit."""
    return is_pending(entry) or entry.error_code == CANCELING


def _is_sensitive_call(task: Task) -> bool:
    """Children, replays and the runs of schedules have no entry."""
    return bool(task.sensitive) and not (task.parent_task_id or task.replayed_from or task.plan_id)


class TaggedEntries:
    """The entries that match a search. `before` is the entry of the last result seen, if that is unsent."""

    def __init__(self, search: TagSearch, destination: str, before: OutboxEntry | None) -> None:
        self._search = search
        self._before = before
        self._tagged = entries_with_tag(search.tag, entries.database(), destination)
        self._unsent = UnsentEntries(search.tag, destination)

    def waiting(self) -> Iterator[OutboxEntry]:
        """Yield those that are on their way to Orbit, newest first."""
        if self._search.before is None and self._wants(TaskState.READY):
            waiting = Q(state=OutboxState.PENDING) | Q(state=OutboxState.REFUSED, error_code=CANCELING)
            yield from self._newest_first(CURRENT, waiting | ENTRY_AWAITS_UPGRADE, self._before)

    def failed(self) -> Iterator[OutboxEntry]:
        """Yield those that have ended without a task in Orbit, newest first."""
        failed = Q(state=OutboxState.REFUSED) & ~(Q(error_code=CANCELING) | ENTRY_AWAITS_UPGRADE)
        before = self._search.before
        if isinstance(before, Task):
            failed &= Q(created_at__lte=project_time(before.created_at))
        if self._wants(TaskState.FAILED):
            last_seen = self._before if isinstance(before, datetime) else None
            yield from self._newest_first(REFUSED_OR_SUPERSEDED, failed, last_seen)

    def of_tasks(self, found: Sequence[FoundTask]) -> dict[str, OutboxEntry]:
        """Return the entries that created these tasks, by task ID."""
        task_ids = {name: one.task.task_id for one in found if (name := one.reference or reference_in(one.task))}
        by_entry = {entry.pk: task_ids[reference] for reference, entry in cancels.find_entries(task_ids).items()}
        stored = OutboxEntry.objects.using(self._tagged.db).filter(pk__in=by_entry)
        known = {by_entry[one.pk]: one for one in stored if is_waiting(one) or one.task_id == by_entry[one.pk]}
        # A sensitive task hides the payload that has its reference. Of calls that joined, the first one counts.
        hidden = [one.task.task_id for one in found if one.reference is None and _is_sensitive_call(one.task)]
        return known | {entry.task_id: entry for entry in self._tagged.filter(task_id__in=hidden).order_by("-pk")}

    def _wants(self, state: TaskState) -> bool:
        return not self._search.states or state in self._search.states

    def _newest_first(self, ranges: tuple[Q, ...], condition: Q, before: OutboxEntry | None) -> Iterator[OutboxEntry]:
        handlers = self._search.handlers
        names_handler = Q()
        for handler in handlers:  # This only narrows the query, because a payload can contain the name too.
            names_handler |= Q(request__contains=encode_text(handler))
        before_id = None if before is None else before.pk
        for entry in self._unsent.newest_first(ranges, condition & names_handler, before=before_id):
            if not handlers or decode(entry.request)["handler"] in handlers:
                yield entry
