"""Finds out what became of the tasks on a page of outbox entries, from Orbit's tables or else from the server."""

import logging
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from datetime import UTC, timedelta

from django.db import Error as DatabaseError

from orbit_sdk.client import in_memory
from orbit_sdk.client.answers import one, page
from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.contract.limits import PAGE_LIMIT_MAX
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.results.stored_tasks import Row, StoredTasks, orbit_tables
from orbit_sdk.contrib.django.server.connection import create_client
from orbit_sdk.contrib.django.server.options import NodeOptions, node_options
from orbit_sdk.contrib.django.sharing.destinations import alias_in, backend_of
from orbit_sdk.encoding.wire import get, query_of
from orbit_sdk.errors import ConfigError, ConnectionLost, NotFound
from orbit_sdk.models.tasks import TaskSummary
from orbit_sdk.states import TaskState

_log = logging.getLogger("orbit_sdk.tasks")
READ_SECONDS = 5.0
CLOCK_SKEW = timedelta(seconds=1)


@dataclass(frozen=True)
class TaskStatus:
    task_id: str
    state: TaskState | None = None  # None if Orbit does not have the task, usually because it was pruned
    attempts: int | None = None
    replayed_as: str | None = None
    created_by_orbit: bool = False  # It is a replay or a scheduled run, which the entry's call did not create.


def task_statuses(destination: str, entries: Sequence[OutboxEntry]) -> Iterator[TaskStatus]:
    """This can raise OrbitError after it has yielded some statuses."""
    alias, backend = alias_in(destination), backend_of(destination)
    if alias and backend is None:
        raise ConfigError(f"{alias!r} is not an OrbitBackend in TASKS")
    # The in-memory Orbit of tests has no tables.
    node = None if backend is None or in_memory.orbit else node_options(backend.options)
    if node is not None and node.is_derived:
        try:
            yield from _from_tables(node, [entry.task_id for entry in entries])
            return
        except (DatabaseError, ConfigError) as error:
            _log.info("Asking a node for the states of tasks, because Orbit's tables cannot be read: %s", error)
    with ExitStack() as stack:
        if backend:
            client = backend.client
        else:  # A project that only uses the outbox has no backend.
            client = in_memory.orbit or stack.enter_context(create_client({}))
        yield from _from_api(client, entries)


def _from_tables(node: NodeOptions, task_ids: list[str]) -> list[TaskStatus]:
    with orbit_tables() as tables:
        rows = StoredTasks(tables, node.application, node.namespace).states(task_ids)
    status_by_id = {row["task_id"]: _status_of_row(row) for row in rows}
    return [status_by_id.get(task_id, TaskStatus(task_id)) for task_id in task_ids]


def _from_api(client: OrbitClient, entries: Sequence[OutboxEntry]) -> Iterator[TaskStatus]:
    """The API cannot list tasks by ID. So this lists those of the entries' period, and fetches the others singly."""
    deadline = time.monotonic() + READ_SECONDS
    missing_ids = dict.fromkeys(entry.task_id for entry in entries)
    if len(missing_ids) > 1:
        period = query_of(
            created_from=min(entry.created_at for entry in entries).astimezone(UTC) - CLOCK_SKEW,
            created_to=max(entry.updated_at for entry in entries).astimezone(UTC) + CLOCK_SKEW,
        )
        listing = page("/v1/tasks", TaskSummary, PAGE_LIMIT_MAX, query=period)
        for task in client.call(replace(listing, seconds_max=READ_SECONDS)).items:
            if task.task_id in missing_ids:
                del missing_ids[task.task_id]
                yield _status_of_task(task)
    for task_id in missing_ids:
        seconds_left = deadline - time.monotonic()
        if seconds_left <= 0:
            raise ConnectionLost(f"reading them takes more than {READ_SECONDS:g} seconds")
        call = get(f"/v1/tasks/{task_id}", one(TaskSummary, "task", task_id=task_id))
        try:
            task = client.call(replace(call, seconds_max=seconds_left))
        except NotFound:
            yield TaskStatus(task_id)
        else:
            yield _status_of_task(task)


def _status_of_row(row: Row) -> TaskStatus:
    created_by_orbit = bool(row["replayed_from"] or row["plan_id"])
    return TaskStatus(row["task_id"], TaskState(row["state"]), row["attempts"], row["replayed_as"], created_by_orbit)


def _status_of_task(task: TaskSummary) -> TaskStatus:
    created_by_orbit = bool(task.replayed_from or task.plan_id)
    return TaskStatus(task.task_id, task.state, task.attempts, task.replayed_as, created_by_orbit)
