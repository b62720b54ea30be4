"""Finds the results that have a tag, in the outbox and in Orbit.

Calls that wait in the outbox come first, because Orbit will accept them after all the tasks that it has.
`call_order` then sorts each page.
"""

import heapq
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache
from itertools import islice
from typing import TYPE_CHECKING, Any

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
from orbit_sdk.limits import PAGE_LIMIT_MAX
from orbit_sdk.states import TaskState
from orbit_sdk.tasks.tag_search import TagSearch

if TYPE_CHECKING:
    from orbit_sdk.contrib.django.models import OutboxEntry
    from orbit_sdk.contrib.django.results.tagged_entries import TaggedEntries


def find_results(
    backend: SendsToOrbit, tag: str, task: object, status: object, before: str | None, limit: int
) -> list[OrbitTaskResult]:
    """See `OrbitBackend.find_results`."""
    checked_integer(limit, "limit", 1, PAGE_LIMIT_MAX)
    search = TagSearch(checked_name(tag, "tag"), limit, _handlers(task), _states(status))
    if before is not None and not is_id(before):
        raise TaskResultDoesNotExist(f"before must be the id of a result, not {before!r}")
    entry_of = cache(building.find_entry) if backend.uses_outbox else lambda result_id: None

    def read(after: str | None, count: int) -> list[Listed]:
        return _read(backend, search._replace(limit=count), after, None if after is None else entry_of(after))

    return page_after(read, before, None if before is None else call_key(entry_of(before)), limit)


def _read(backend: SendsToOrbit, search: TagSearch, before: str | None, entry: "OutboxEntry | None") -> list[Listed]:
    """Return the results that follow `before` in Orbit's order. `entry` is that of `before`."""
    unsent = entry if entry is not None and not entry.task_id else None
    if before is not None and unsent is None:
        task_id = before if entry is None else entry.task_id
        search = search._replace(before=building.get_task(backend.reader, task_id, before))
    found = _with_outbox(backend, search, unsent) if backend.uses_outbox else _in_orbit(backend, search, None)
    return list(islice(found, search.limit))


def _with_outbox(backend: SendsToOrbit, search: TagSearch, before: "OutboxEntry | None") -> Iterable[Listed]:
    from orbit_sdk.contrib.django.results.tagged_entries import TaggedEntries, is_waiting  # needs the app registry

    if before is not None and not is_waiting(before):
        search = search._replace(before=before.created_at.astimezone())
    outbox = TaggedEntries(search, destination_of(backend.alias), before)
    # In this order, a call that is sent meanwhile is read twice, and not missed. The later read counts.
    waiting = list(islice(_of_entries(backend, outbox.waiting()), search.limit))
    failed = list(islice(_of_entries(backend, outbox.failed()), search.limit))
    accepted = islice(_in_orbit(backend, search, outbox), search.limit)
    others = heapq.merge(accepted, failed, key=lambda one: one.created_at, reverse=True)
    return {one.result.id: one for one in (*waiting, *others)}.values()


def _of_entries(backend: SendsToOrbit, entries: Iterable["OutboxEntry"]) -> Iterator[Listed]:
    for entry in entries:
        with suppress(TaskResultDoesNotExist):  # It is not a Django task of this project.
            result = building.result_of_entry(backend, reference_of(entry.key), entry)
            result.metadata.update(progress=None)
            yield Listed(entry.created_at, result, call_key(entry))


def _in_orbit(backend: SendsToOrbit, search: TagSearch, outbox: "TaggedEntries | None") -> Iterator[Listed]:
    while True:
        page = backend.reader.with_tag(search)
        entries = {} if outbox is None else outbox.of_tasks(page)
        for found in page:
            with suppress(TaskResultDoesNotExist):  # It is not a Django task of this project.
                entry = entries.get(found.task.task_id)
                result = building.result_of_found(backend, found, entry)
                yield Listed(building.project_time(found.task.created_at), result, call_key(entry))
        if len(page) < search.limit:
            return
        search = search._replace(before=page[-1].task)


def _handlers(given: object) -> list[str]:
    tasks = _one_or_several(given, "task")
    if not all(isinstance(task, compat.Task) for task in tasks):
        raise ConfigError(f"task must be a Django task or a list of them, not {given!r}")
    return sorted({name for task in tasks for name in (task.module_path, *(options_of(task).aliases or ()))})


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
