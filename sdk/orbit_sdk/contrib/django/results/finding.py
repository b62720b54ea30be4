"""Finds the results that have a tag, in the outbox and in Orbit.

Results are read newest first, in the order of acceptance. So waiting entries come first, and failed entries are placed
among Orbit's tasks by their time.
"""

import heapq
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache
from itertools import islice
from typing import TYPE_CHECKING, Any

from orbit_sdk.contract.limits import PAGE_LIMIT_MAX
from orbit_sdk.contrib.django import compat
from orbit_sdk.contrib.django.compat import TaskResultDoesNotExist
from orbit_sdk.contrib.django.defining.options import options_of
from orbit_sdk.contrib.django.destinations import SendsToOrbit, destination_of
from orbit_sdk.contrib.django.results import building
from orbit_sdk.contrib.django.results.call_order import Listed, call_key, page_after
from orbit_sdk.contrib.django.results.result import OrbitTaskResult
from orbit_sdk.encoding.names import checked_integer, checked_name, is_id
from orbit_sdk.encoding.references import reference_of
from orbit_sdk.errors import ConfigError
from orbit_sdk.states import TaskState
from orbit_sdk.tasks.tag_search import TagSearch

if TYPE_CHECKING:
    from orbit_sdk.contrib.django.models import OutboxEntry
    from orbit_sdk.contrib.django.results.tagged_entries import TaggedEntries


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
    unsent_entry = None
    if last_entry is not None and not last_entry.task_id:
        unsent_entry = last_entry
    elif last_id is not None:
        task_id = last_id if last_entry is None else last_entry.task_id
        search = search._replace(before=building.get_task(backend, task_id, last_id))

    results = _with_outbox(backend, search, unsent_entry) if backend.uses_outbox else _in_orbit(backend, search, None)
    return list(islice(results, search.limit))


def _with_outbox(backend: SendsToOrbit, search: TagSearch, last_entry: OutboxEntry | None) -> Iterable[Listed]:
    """List the waiting entries, followed by Orbit's tasks and the failed entries.

    `last_entry` is the entry of the last result seen, if that has no task in Orbit.
    """
    from orbit_sdk.contrib.django.results.tagged_entries import TaggedEntries, is_waiting  # needs the app registry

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
            result.metadata.update(progress=None)  # With this key present, `result.progress` makes no query.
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
        # Another page is needed only if tasks were skipped. Many more may follow, so the pages grow.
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
