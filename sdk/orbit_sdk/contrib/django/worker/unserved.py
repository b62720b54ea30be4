"""Finds READY tasks whose function or queue the worker did not know at its start, and runs or reports them.

If Orbit lists such an *unserved* handler, a job reads the READY tasks, the *backlog*, and examines a few of each
unserved kind. It *adopts* a task that this project has enqueued: it registers the function, and reconnects to announce
the queue. Any client can submit any handler name, so only an outbox entry proves that a task is the project's.
"""

import logging
import shlex
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice

from django.db import close_old_connections

from orbit_sdk.client.answers import page
from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.client.sensitive import task_with_payload
from orbit_sdk.contrib.django.compat import DjangoTask
from orbit_sdk.contrib.django.defining.options import options_of
from orbit_sdk.contrib.django.defining.payloads import VERSION, is_payload
from orbit_sdk.contrib.django.sharing.destinations import destination_of, orbit_backends
from orbit_sdk.contrib.django.worker.execution import register_task
from orbit_sdk.contrib.django.worker.follow_ups import FollowUps
from orbit_sdk.contrib.django.worker.polling import poll
from orbit_sdk.contrib.django.worker.task_worker import (
    libraries_of,
    loaded_task,
    orbit_backend,
    outbox_entry,
    project_task,
)
from orbit_sdk.encoding.jsoncodec import decode
from orbit_sdk.encoding.typed_json import Model
from orbit_sdk.errors import ConfigError, NotFound
from orbit_sdk.models.tasks import Task, TaskSummary
from orbit_sdk.states import TaskState
from orbit_sdk.worker.handling.flows import built_in_handler
from orbit_sdk.worker.worker import ExtensibleWorker

_log = logging.getLogger("orbit_sdk.tasks")
CHECK_SECONDS = 10.0
CONNECT_SECONDS = 0.2
PAGE_SIZE = 200
TASKS_PER_CHECK = 1000  # A longer backlog is read over several checks.
# More than one is examined, because the first may be another client's, and the next one the project's own.
SAMPLES_PER_KIND = 3
_ADVICE = (
    "If it is a task of this project, import its module in the `tasks` module of an installed app, list its queue in "
    "QUEUES of TASKS (for an App, in Config.queues), and restart the worker. If it was renamed, add its old name to "
    "its aliases. Otherwise, start a worker for it."
)
_REMOVAL = (
    "If the task was deleted from the code, list its remaining runs with `manage.py orbit_cli task list "
    "--state ready --handler {handler}`, and cancel each with `manage.py orbit_cli task cancel ID` or in "
    "Orbit's admin site."
)

_Kind = tuple[str, str, str]  # handler, version, queue id


@dataclass(frozen=True)
class _Handler(Model):
    handler: str
    handler_version: str


@dataclass(frozen=True)
class _ReadyHandlers(Model):
    queue_id: str
    handlers: tuple[_Handler, ...]


class UnservedTasks:
    def __init__(self, client: OrbitClient, worker: ExtensibleWorker, alias: str) -> None:
        self._client = client
        self._worker = worker
        self._alias = alias
        self._libraries = {library.version: library for library in libraries_of(alias)}
        # A *pass* is one reading of the whole backlog. This is its unread rest, or None between passes.
        self._backlog: Iterator[TaskSummary] | None = None
        self._samples: dict[_Kind, list[str]] = {}  # the ids examined in this pass
        self._reported: set[str] = set()  # the ids of sampled tasks that no worker can run; they are examined once
        self._reported_kinds: set[_Kind] = set()
        # The adopted tasks, by option. This job follows them up, because the usual one may run in a supervisor, which
        # has not imported them.
        self._names: dict[str, set[str]] = {"on_failure": set(), "on_settled": set()}
        self._follow_ups = FollowUps(client, alias, self._names.__getitem__)

    def run(self, stopping: threading.Event) -> None:
        poll(stopping, self.check, "look for tasks that no worker serves")

    def check(self) -> float:
        if not self._worker.connected:
            return CONNECT_SECONDS
        self._check_next()
        self._follow_ups.catch_up()
        return CHECK_SECONDS

    def check_all(self) -> None:
        """Examine the whole backlog, for `--burst`.

        Unlike `check`, it does not wait for the worker to connect, because a supervisor's worker object never does.
        """
        self._check_next()
        while self._backlog is not None:
            self._check_next()
        self._follow_ups.catch_up()
        self._adopt_active_library_queues()

    def _adopt_active_library_queues(self) -> None:
        """Serve the queues in which a library's tasks are running or postponed, which the backlog does not show."""
        for library in self._libraries.values():
            for queue_id in library.active_queue_ids(self._client):
                if queue_id not in self._worker.queue_ids and self._worker.may_serve(queue_id):
                    self._worker.announce(queue_id)

    def _check_next(self) -> None:
        for summary in self._next_tasks():
            kind = (summary.handler, summary.handler_version, summary.queue_id)
            if not self._is_unserved(*kind):
                continue
            samples = self._samples.setdefault(kind, [])
            if len(samples) < SAMPLES_PER_KIND:
                samples.append(summary.task_id)
                if summary.task_id not in self._reported:
                    self._examine(task_with_payload(self._client, summary.task_id), kind)

    def _next_tasks(self) -> list[TaskSummary]:
        backlog, self._backlog = self._backlog, None  # After an error, the next check starts a new pass.
        if backlog is None:
            # Forget the reported tasks that the last pass did not sample again, so that the set stays small.
            self._reported.intersection_update(task_id for ids in self._samples.values() for task_id in ids)
            self._samples.clear()
            if not self._may_find_any():
                return []
            backlog = self._client.list_tasks(states=[TaskState.READY], page_size=PAGE_SIZE)
        tasks = list(islice(backlog, TASKS_PER_CHECK))
        if len(tasks) == TASKS_PER_CHECK:
            self._backlog = backlog
        return tasks

    def _may_find_any(self) -> bool:
        # This is much cheaper than listing the tasks.
        return any(self._is_unserved(*kind) for kind in self._ready_kinds())

    def _ready_kinds(self) -> Iterator[_Kind]:
        current_page = self._client.call(page("/v1/ready-handlers", _ReadyHandlers, PAGE_SIZE))
        while True:
            for queue in current_page.items:
                for ready in queue.handlers:
                    yield ready.handler, ready.handler_version, queue.queue_id
            if current_page.next_call is None:
                return
            current_page = self._client.call(current_page.next_call)

    def _is_unserved(self, name: str, version: str, queue_id: str) -> bool:
        handler = self._worker.handlers.get(name, version) or built_in_handler(name, version)
        is_served = handler is not None and queue_id in self._worker.queue_ids
        return not is_served and self._worker.may_serve(queue_id)

    def _examine(self, row: Task, kind: _Kind) -> None:
        library = self._libraries.get(row.handler_version)
        advice = _ADVICE if library is None else library.advice
        # `outbox_entry` queries the project's database only if this is a Django task.
        if is_payload(row.payload):
            close_old_connections()  # This thread may not have used its connection for days.
        entry = outbox_entry(row)
        if entry is not None and not entry.task_id:
            return  # The relay has not stored the task's ID in the entry yet. A later pass examines the task again.
        # Another client could copy the ID in the payload, so the entry must name this very task. A replay has another
        # ID than its entry, and counts too.
        is_enqueued = entry is not None and (entry.task_id == row.task_id or row.replayed_from is not None)
        try:
            if is_enqueued or self._is_own_child(row):
                self._adopt(row)
                return
            # The worker has this library's function already, and lacks only the queue.
            if library is not None and self._worker.handlers.get(row.handler, row.handler_version) is not None:
                self._worker.announce(row.queue_id)
                _log.warning("This worker is reconnecting to serve the undeclared queue %s.", self._queue_name(row))
                return
        except ConfigError as error:
            advice = f"This worker cannot run it: {error}."
        if row.waiting is not None and row.waiting.reason == "NO_COMPATIBLE_WORKER":
            self._report(row, kind, advice)

    def _report(self, row: Task, kind: _Kind, advice: str) -> None:
        self._reported.add(row.task_id)
        if kind not in self._reported_kinds:
            self._reported_kinds.add(kind)
            message = "No worker runs %s in queue %s, so task %s stays READY. %s %s"
            removal = _REMOVAL.format(handler=shlex.quote(row.handler))
            _log.warning(message, row.handler, self._queue_name(row), row.task_id, advice, removal)

    def _is_own_child(self, row: Task) -> bool:
        # A parent submits its children directly, so no outbox entry shows that they are the project's own.
        if row.parent_task_id is None or not is_payload(row.payload) or loaded_task(row.handler) is None:
            return False
        try:
            parent = self._client.get_task(row.parent_task_id)
        except NotFound:  # It was pruned, or is in a queue that this credential cannot read.
            return False
        return self._worker.handlers.get(parent.handler, parent.handler_version) is not None

    def _adopt(self, row: Task) -> None:
        task, queue = project_task(row), self._queue_name(row)
        if task is None:
            advice = "Deploy the code that defines it, or add this name to the aliases of the renamed task"
            raise ConfigError(f"its code has no such task. {advice}. Then restart the worker")
        if not self._is_responsible(task, queue):
            raise ConfigError("it belongs to another backend. Start a worker with --backend and that backend's alias")
        if self._worker.handlers.get(row.handler, VERSION) is None:
            options = options_of(task, orbit_backend(self._alias))
            if options.on_settled is not None:
                self._names["on_settled"].add(row.handler)
            if options.on_failure is not None:
                self._names["on_failure"].add(row.handler)
                self._follow_ups.failures.watch()  # Orbit must record the task's failures before the task first runs.
            register_task(self._worker.handlers, task, self._alias)
        self._worker.announce(row.queue_id)
        message = (
            "This worker started without %s in queue %s, and is reconnecting to run it. To avoid the delay, "
            "import its module in the `tasks` module of an installed app, and list the queue in QUEUES of TASKS."
        )
        _log.warning(message, row.handler, queue)

    def _is_responsible(self, task: DjangoTask, queue: str) -> bool:
        """Whether this worker's backend should run the task.

        The task's own backend should, unless it does not accept the queue and other backends with its destination do.
        Then any of those should.
        """
        accepting = []
        for alias, backend in orbit_backends().items():
            shares_orbit = destination_of(alias) == destination_of(self._alias)
            if shares_orbit and (not backend.queues or queue in backend.queues):
                accepting.append(alias)
        if task.backend in accepting or not accepting:
            return bool(task.backend == self._alias)
        return self._alias in accepting

    def _queue_name(self, row: Task) -> str:
        entry = outbox_entry(row)
        if entry is not None and entry.task_id == row.task_id:
            return str(decode(entry.request)["queue"])
        return self._client.credentials.queue_name(row.queue_id)
