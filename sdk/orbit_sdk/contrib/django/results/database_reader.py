"""Reads tasks straight from the tables of a derived database, so that a web process needs no running server.

The API answers instead if the tables cannot be read, for lack of a privilege or a migration. A task that they lack
counts as missing only if this is the database *on record*: the one that `NodeDatabase` names as the project's.
"""

import logging
import math
import time
from collections.abc import Callable
from dataclasses import replace

from django.db import Error as DatabaseError
from django.db import router

from orbit_sdk.client.answers import one
from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.client.repeating import poll_pauses, wait_timeout
from orbit_sdk.contract.limits import NO_SUCH_TASK
from orbit_sdk.contrib.django.results.stored_tasks import StoredTasks, orbit_tables
from orbit_sdk.contrib.django.server.models import NodeDatabase
from orbit_sdk.contrib.django.server.options import NodeOptions
from orbit_sdk.encoding.wire import check_id, get
from orbit_sdk.errors import ConfigError, ConnectionLost, NotFound, OrbitError, WaitTimeout, whole_wait_timeout
from orbit_sdk.models.children import ChildCounts
from orbit_sdk.models.tasks import Attempt, Task
from orbit_sdk.models.waits import WaitingFor
from orbit_sdk.states import TaskState
from orbit_sdk.tasks.reading import FoundTask, TagSearch, TaskReader
from orbit_sdk.worker.databases.guard import own_statements

_log = logging.getLogger("orbit_sdk.tasks")
POLL_SECONDS_MAX = 0.25
WAIT_REASON_SECONDS = 1.0


class DatabaseReader(TaskReader):
    def __init__(self, client: OrbitClient, node: NodeOptions) -> None:
        super().__init__(client)
        self._node = node
        self._api = TaskReader(client)

    def task(self, task_id: str) -> Task:
        return self._read(task_id, StoredTasks.task, self._api.task)

    def task_with_wait_reason(self, task_id: str) -> Task:
        return self._with_wait_reason(self.task(task_id))

    def attempts(self, task_id: str) -> list[Attempt]:
        return self._read(task_id, StoredTasks.attempts, self._api.attempts)

    def child_counts(self, task_id: str) -> ChildCounts:
        return self._read(task_id, StoredTasks.child_counts, self._api.child_counts)

    def waiting_for(self, task_id: str) -> WaitingFor:
        return self._read(task_id, StoredTasks.waiting_for, self._api.waiting_for)

    def with_tag(self, search: TagSearch) -> list[FoundTask]:
        return self._look_up(search, StoredTasks.with_tag, self._api.with_tag) or []

    def cancelable_with_tag(self, tag: str) -> dict[str, str | None]:
        return self._look_up(tag, StoredTasks.cancelable_with_tag, self._api.cancelable_with_tag) or {}

    def wait(self, task_id: str, timeout: float | None) -> Task:
        deadline = math.inf if timeout is None else time.monotonic() + timeout

        def seconds_left() -> float:
            return max(0.0, deadline - time.monotonic())

        def wait_through_api(task_id: str) -> Task:
            try:
                return self._api.wait(task_id, None if timeout is None else seconds_left())
            except WaitTimeout as error:
                raise whole_wait_timeout(error, timeout or 0.0) from None

        pauses = poll_pauses(POLL_SECONDS_MAX)
        while True:
            # If the tables cannot be read, this one call waits through the API for all the remaining time.
            task = self._read(task_id, StoredTasks.task, wait_through_api)
            has_timed_out = not seconds_left()
            if has_timed_out:
                task = self._with_wait_reason(task)
            if task.ended or task.state is TaskState.UNKNOWN:
                return task
            if has_timed_out:
                raise wait_timeout(task_id, task, timeout or 0.0)
            time.sleep(min(seconds_left(), next(pauses)))

    def _read[T](
        self, task_id: str, from_tables: Callable[[StoredTasks, str], T | None], from_api: Callable[[str], T]
    ) -> T:
        check_id(task_id, place="task_id")
        answer = self._look_up(task_id, from_tables, from_api)
        if answer is None:
            raise NotFound(code="NOT_FOUND", status=404, message=NO_SUCH_TASK)
        return answer

    def _look_up[Q, T](
        self, wanted: Q, from_tables: Callable[[StoredTasks, Q], T | None], from_api: Callable[[Q], T]
    ) -> T | None:
        """Return None if the tables show that Orbit lacks what is wanted."""
        try:
            with own_statements(), orbit_tables() as tables:
                stored_tasks = StoredTasks(tables, self._node.application, self._node.namespace)
                answer = from_tables(stored_tasks, wanted)
                if answer is not None:
                    return answer
                database_id = stored_tasks.database_id()
            problem = "they are not those of the database that has the project's tasks"
        except (DatabaseError, ConfigError) as error:
            database_id, problem = None, str(error)
        # A project with no database on record has never started a server, and so has no task in Orbit.
        recorded_id = self._recorded_database_id()
        if recorded_id is None or recorded_id == database_id:
            return None
        _log.info("Asking a node, because Orbit's tables cannot be read: %s", problem)
        try:
            return from_api(wanted)
        except ConnectionLost as error:
            raise ConnectionLost(f"Orbit's tables cannot be read ({problem}), and {error}") from error

    @own_statements()
    def _recorded_database_id(self) -> str | None:
        databases = NodeDatabase.objects.using(router.db_for_write(NodeDatabase))
        return databases.filter(namespace=self._node.name).values_list("database_id", flat=True).first()

    def _with_wait_reason(self, task: Task) -> Task:
        # Only the server can say why a task waits, because that is not stored.
        if task.state not in (TaskState.SCHEDULED, TaskState.READY) or task.waiting is not None:
            return task
        # Unlike `client.get_task`, this request has a short time limit.
        call = get(f"/v1/tasks/{task.task_id}", one(Task, "task", task_id=task.task_id))
        try:
            return self.client.call(replace(call, seconds_max=WAIT_REASON_SECONDS))
        except OrbitError as error:
            _log.debug("No node can say why task %s is waiting: %s", task.task_id, error)
            return task
