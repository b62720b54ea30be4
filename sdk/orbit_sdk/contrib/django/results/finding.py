"""Finds the results that have a tag, in the outbox and in Orbit, one page at a time.

`_read` merges both sources in *read order*: the order in which Orbit accepted the tasks, newest first. So waiting
entries come first, and failed entries are placed among Orbit's tasks by their time.

The relay can reorder calls, so `page_after` *shows* each page in the order of the `enqueue()` calls, by their
`CallKey`. Suppose that A, B and C are enqueued, and C overtakes B in the outbox. A page of two is read as [B, C] and
shown as [C, B], so the user asks for the page after B. Reading on from B would list C again, so the first pages are
read once more, up to REREAD_RESULTS_MAX results, to find that page's end.
"""

import heapq
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from functools import cache
from itertools import islice
from typing import Any, NamedTuple

from django.db.models import Q

from orbit_sdk.contract.limits import PAGE_LIMIT_MAX
from orbit_sdk.contrib.django import compat
from orbit_sdk.contrib.django.compat import TaskResultDoesNotExist
from orbit_sdk.contrib.django.defining.options import options_of
from orbit_sdk.contrib.django.results import building
from orbit_sdk.contrib.django.results.building import GENERATED_KEY_PREFIX, project_time, reference_in
from orbit_sdk.contrib.django.results.result import OrbitTaskResult
from orbit_sdk.contrib.django.sharing.destinations import SendsToOrbit, destination_of
from orbit_sdk.encoding.jsoncodec import decode, encode_text
from orbit_sdk.encoding.names import checked_integer, checked_name, is_id, reference_of
from orbit_sdk.errors import ConfigError
from orbit_sdk.models.tasks import Task
from orbit_sdk.states import TaskState
from orbit_sdk.tasks.reading import FoundTask, TagSearch
lazy from orbit_sdk.contrib.django.models import OutboxEntry, OutboxState
lazy from orbit_sdk.contrib.django.outbox import controls, entries
lazy from orbit_sdk.contrib.django.outbox.indexes import entries_with_tag
lazy from orbit_sdk.contrib.django.outbox.tag_cancels import CURRENT, REFUSED_OR_SUPERSEDED, UnsentEntries

REREAD_RESULTS_MAX = 400


def find_results(
    backend: SendsToOrbit, tag: str, task: object, status: object, before: str | None, limit: int
) -> list[OrbitTaskResult]:
    checked_integer(limit, "limit", 1, PAGE_LIMIT_MAX)
    search = TagSearch(checked_name(tag, "tag"), limit, _handlers(task), _states(status))
    if before is not None and not is_id(before):
        raise TaskResultDoesNotExist(f"before must be the id of a result, not {before!r}")
    uses_outbox = backend.uses_outbox

    @cache
    def entry_of(result_id: str | None) -> OutboxEntry | None:
        if result_id is None or not uses_outbox:
            return None
        return building.visible_entry(backend, result_id)

    def read(last_id: str | None, count: int) -> list[Listed]:
        return _read(backend, search._replace(limit=count), last_id, entry_of(last_id))

    return page_after(read, before, call_key(entry_of(before)), limit)


def _read(
    backend: SendsToOrbit, search: TagSearch, last_id: str | None, last_entry: OutboxEntry | None
) -> list[Listed]:
    """Return up to `search.limit` results after `last_id`, in read order. `last_entry` is that result's entry."""
    unsent_entry = None
    if last_entry is not None and not last_entry.task_id:
        unsent_entry = last_entry
    elif last_id is not None:
        task_id = last_id if last_entry is None else last_entry.task_id
        search = search._replace(before=building.get_task(backend, task_id, last_id))

    results = _with_outbox(backend, search, unsent_entry) if backend.uses_outbox else _in_orbit(backend, search, None)
    return list(islice(results, search.limit))


def _with_outbox(backend: SendsToOrbit, search: TagSearch, last_entry: OutboxEntry | None) -> Iterable[Listed]:
    """Merge entries and tasks in read order. `last_entry` is that of the last result seen, if it is unsent."""

    if last_entry is not None and not is_waiting(last_entry):
        search = search._replace(before=last_entry.created_at.astimezone())
    outbox = TaggedEntries(search, destination_of(backend.alias), last_entry)
    # The outbox is read before Orbit, so a call that is sent meanwhile is read twice instead of being missed.
    waiting = list(islice(_of_entries(backend, outbox.waiting()), search.limit))
    failed = list(islice(_of_entries(backend, outbox.failed()), search.limit))
    in_orbit = islice(_in_orbit(backend, search, outbox), search.limit)
    tasks_and_failed = heapq.merge(in_orbit, failed, key=lambda listed: listed.created_at, reverse=True)
    without_duplicates = {listed.result.id: listed for listed in (*waiting, *tasks_and_failed)}
    return without_duplicates.values()


def _of_entries(backend: SendsToOrbit, entries: Iterable[OutboxEntry]) -> Iterator[Listed]:
    for entry in entries:
        with suppress(TaskResultDoesNotExist):  # It is not a Django task of this project.
            result = building.result_of_entry(backend, reference_of(entry.key), entry)
            result.metadata.update(progress=None)  # `result.progress` then makes no query.
            yield Listed(entry.created_at, result, call_key(entry))


def _in_orbit(backend: SendsToOrbit, search: TagSearch, outbox: TaggedEntries | None) -> Iterator[Listed]:
    read_count = 0
    while True:
        page = backend.reader.with_tag(search)
        entries = {} if outbox is None else outbox.of_tasks(page)
        for match in page:
            with suppress(TaskResultDoesNotExist):  # It is not a Django task of this project.
                entry = entries.get(match.task.task_id)
                result = building.result_of_found(backend, match, entry)
                yield Listed(building.project_time(match.task.created_at), result, call_key(entry))
        if len(page) < search.limit:
            return
        # Tasks were skipped, and many more may be, so the pages grow.
        read_count += len(page)
        search = search._replace(before=page[-1].task, limit=min(read_count, PAGE_LIMIT_MAX))


def _handlers(given: object) -> list[str]:
    tasks = _one_or_several(given, "task")
    if not all(isinstance(task, compat.Task) for task in tasks):
        raise ConfigError(f"task must be a Django task or a list of them, not {given!r}")
    names = set()
    for task in tasks:
        names.add(task.module_path)
        names.update(options_of(task).aliases or ())
    return sorted(names)


def _states(given: object) -> list[TaskState]:
    statuses = _one_or_several(given, "status")
    if not all(status in building.STATUS.values() for status in statuses):
        raise ConfigError(f"status must be READY, RUNNING, SUCCESSFUL, FAILED or a list of these, not {given!r}")
    return [state for state, status in building.STATUS.items() if status in statuses]


def _one_or_several(given: object, name: str) -> list[Any]:
    if not isinstance(given, list | tuple | set | frozenset):
        return [] if given is None else [given]
    if not given:
        raise ConfigError(f"{name} must not be empty")
    return list(given)


class CallKey(NamedTuple):
    """Sorts results in the order of their `enqueue()` calls."""

    created_at: datetime
    # The entries of one `enqueue_many()` have the same `created_at`, so these two break the tie.
    due_at: datetime
    entry_id: int


class Listed(NamedTuple):
    created_at: datetime  # of the task in Orbit, or of the outbox entry if Orbit has no task
    result: OrbitTaskResult
    call_key: CallKey | None  # None for a task without an outbox entry, such as a child


# `read_after(result_id, limit)` returns the results that follow that one, in read order. None starts at the newest.
ReadAfter = Callable[[str | None, int], list[Listed]]


def page_after(
    read_after: ReadAfter, before: str | None, before_key: CallKey | None, limit: int
) -> list[OrbitTaskResult]:
    """Return the page after the result `before`, in call order. Pages with the same `limit` list each result once."""
    if before is None:
        sorted_page = _in_call_order(read_after(None, limit))
    else:
        page = _read_next_page(read_after, before, before_key, limit)
        sorted_page = _in_call_order(page)
        if not _can_continue_after(read_after, page, sorted_page, limit):
            # The page is too far back to be found again, so its last result stays last for the next request.
            sorted_page = [*_in_call_order(page[:-1]), page[-1]]
    return [listed.result for listed in sorted_page]


def call_key(entry: OutboxEntry | None) -> CallKey | None:
    if entry is None:
        return None
    # A due time after `created_at` comes from a relay's retry, and says nothing about the order of the calls.
    due_at = min(entry.next_attempt_at, entry.created_at)
    # If the project chose the keys, `enqueue_many()` may insert the entries in another order than that of the calls.
    # Their IDs then say nothing, so it records the order in their due times, which it backdates.
    is_inserted_in_call_order = entry.key.startswith(GENERATED_KEY_PREFIX)
    entry_id = entry.pk if is_inserted_in_call_order else 0
    return CallKey(entry.created_at, due_at, entry_id)


def _read_next_page(
    read_after: ReadAfter, last_shown_id: str, last_shown_key: CallKey | None, limit: int
) -> list[Listed]:
    page = read_after(last_shown_id, limit)
    # `page` can begin with up to `limit - 1` results that the previous page has shown. They were shown above its last
    # result, so their calls are later.
    may_repeat_results = _has_later_call(page[: limit - 1], last_shown_key)
    if not may_repeat_results:
        return page

    last_read_id = _find_last_read_id(read_after, last_shown_id, limit)
    if last_read_id == last_shown_id:
        return page
    return read_after(last_read_id, limit)


def _can_continue_after(read_after: ReadAfter, page: list[Listed], shown: list[Listed], limit: int) -> bool:
    """Whether the user's request for the next page would continue at the right place.

    The next request names the last of `shown`. If that is not the last of `page`, it must find this page again.
    """
    if not page or shown[-1] is page[-1]:
        return True
    return _find_last_read_id(read_after, shown[-1].result.id, limit) == page[-1].result.id


def _has_later_call(results: Sequence[Listed], key: CallKey | None) -> bool:
    if key is None:
        return False
    return any(listed.call_key is not None and listed.call_key > key for listed in results)


def _find_last_read_id(read_after: ReadAfter, last_shown_id: str, limit: int) -> str:
    """Return the id that was read last for the page that ends with `last_shown_id`, if it is among the first pages."""
    results = _read_first_pages(read_after, last_shown_id, limit)
    for start in range(0, len(results), limit):
        page = results[start : start + limit]
        sorted_page = _in_call_order(page)
        if sorted_page[-1].result.id == last_shown_id:
            return page[-1].result.id
    return last_shown_id


def _read_first_pages(read_after: ReadAfter, wanted_id: str, limit: int) -> list[Listed]:
    results = read_after(None, limit)
    requested_count = limit
    while requested_count < REREAD_RESULTS_MAX:
        may_have_more = len(results) == requested_count
        if not may_have_more or any(listed.result.id == wanted_id for listed in results):
            break
        results += read_after(results[-1].result.id, requested_count)
        requested_count *= 2
    return results


def _in_call_order(page: Sequence[Listed]) -> list[Listed]:
    """Sort the page by call, newest first.

    A task without a call key borrows the newest key of the calls accepted before it, and so stays above them.
    """
    with_keys: deque[tuple[CallKey, Listed]] = deque()
    at_the_end: deque[Listed] = deque()
    newest_key = None
    for listed in reversed(page):
        if listed.call_key is not None:
            with_keys.appendleft((listed.call_key, listed))
            if newest_key is None or listed.call_key > newest_key:
                newest_key = listed.call_key
        elif newest_key is not None:
            with_keys.appendleft((newest_key, listed))
        else:
            at_the_end.appendleft(listed)

    newest_first = sorted(with_keys, key=lambda pair: pair[0], reverse=True)
    return [listed for _, listed in newest_first] + list(at_the_end)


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
        """Return the tasks' entries by task ID. They have each result's id and the time of its call."""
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
        for reference, entry_columns in controls.find_entries(task_id_by_reference).items():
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
        """Yield the matching entries before `last_entry`. `ranges` are the parts of the outbox's index to read."""
        handlers = self._search.handlers
        names_handler = Q()
        for handler in handlers:  # This only narrows the query, because a payload can contain the name too.
            names_handler |= Q(request__contains=encode_text(handler))
        before_id = None if last_entry is None else last_entry.pk
        for entry in self._unsent.newest_first(ranges, condition & names_handler, before=before_id):
            if not handlers or decode(entry.request)["handler"] in handlers:
                yield entry
