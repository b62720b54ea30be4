"""Keeps Orbit's plans equal to the schedules that a program declares in code.

Each worker periodically sends the whole set. During a deploy the sets differ, and the newest one is *in effect*.

A deploy can also change the options of plans that `set_schedule` created. Orbit then lists them as *outdated*, and the
newest worker *refreshes* each from its stored arguments. Only options that were chosen with `using()` stay.
"""

import hashlib
import logging
import secrets
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

from orbit_sdk.credentials import Credentials
from orbit_sdk.errors import (
    ApiError,
    ConfigError,
    InvalidArgument,
    NotFound,
    OrbitError,
    PayloadTooLarge,
    PermissionDenied,
)
from orbit_sdk.models.plans import OutdatedPlan, PlanSync
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.tasks.options import MEMBER_BY_OPTION, TaskOptions
lazy from orbit_sdk.client.blocking import OrbitClient
lazy from orbit_sdk.client.queue_names import look_up_again
lazy from orbit_sdk.worker.databases.django_connections import fresh_connections

_log = logging.getLogger("orbit_sdk.schedules")

SYNC_SECONDS = 15.0  # Orbit counts a worker as gone after 60 seconds.
RETRY_SECONDS = 3.0
REQUEST_SECONDS = 10.0
LAST_REQUEST_SECONDS = 2.0
_PERMISSION = "plans:manage"

# The options that scheduled runs take from their task, with their fields in `SubmitTask`.
SCHEDULE_MEMBERS = {
    **{name: member for name, member in MEMBER_BY_OPTION.items() if name not in ("debounce", "sensitive")},
    "priority": "priority",
}


@dataclass(frozen=True)
class TaskPlan:
    name: str
    when: str | timedelta
    timezone: str
    task: SubmitTask
    aliases: tuple[str, ...] = ()  # names that its plan may have had

    @property
    def times(self) -> dict[str, Any]:
        if isinstance(self.when, timedelta):
            return {"interval_ms": round(self.when.total_seconds() * 1000)}
        return {"cron": self.when, "timezone": self.timezone}

    @property
    def run(self) -> SubmitTask:
        """The task that each run submits. Scheduled runs are not debounced, and have no arguments to hide."""
        return replace(self.task, debounce=None, sensitive=False)

    def definition(self, client: OrbitClient) -> dict[str, Any]:
        """Return the plan for the API. It lets runs overlap, because otherwise one UNKNOWN task would stop the
        schedule.
        """
        return client.plan_definition(self.run, **self.times)


@contextmanager
def task_name_in_errors(name: str) -> Iterator[None]:
    # One invalid option keeps all schedules from being synced, so the error must name its task.
    try:
        yield
    except ConfigError as error:
        raise ConfigError(f"{name}: {error}") from error


class ScheduleSync:
    """Declares the schedules of the program `source` while a worker runs. Outdated plans are refreshed from `tasks`.

    A program without schedules also syncs, because its last one may just have been deleted.
    """

    def __init__(
        self,
        credentials: Credentials,
        source: str,
        find: Callable[[], Sequence[TaskPlan]],
        tasks: Sequence[DeclaredTask] = (),
    ) -> None:
        self._credentials = credentials
        self._source = source
        self._find = find
        self._tasks = tasks
        self._outdated: Sequence[OutdatedPlan] = ()
        self._schedules: Sequence[TaskPlan] | None = None
        self._problem: str | None = None  # the last one that was logged

    def run(self, stopping: threading.Event) -> None:
        worker_id = secrets.token_hex(16)
        has_synced = False
        self._credentials = self._credentials.read_again()  # The token may have been rotated since the program started.
        with OrbitClient.from_credentials(self._credentials, timeout=REQUEST_SECONDS) as client:
            while not stopping.is_set():
                try:
                    result = self._sync(client, worker_id)
                except Exception as error:  # A task's key function can raise anything.
                    is_persistent = isinstance(error, PermissionDenied)
                    has_find_failed = self._schedules is None
                    may_have_schedules = has_find_failed or bool(self._schedules)
                    if may_have_schedules:
                        self._report(logging.ERROR, f"cannot be synced: {_explained(error)}. The worker keeps trying")
                    # A program with neither schedules nor the permission to manage them has nothing to sync.
                    elif is_persistent and not self._may_sync():
                        return
                    stopping.wait(SYNC_SECONDS if is_persistent else RETRY_SECONDS)
                else:
                    has_synced = True
                    self._log_result(result)
                    self._outdated = result.to_refresh
                    if not self._outdated:  # Otherwise the next sync sends their refreshes at once.
                        stopping.wait(SYNC_SECONDS if result.in_effect else RETRY_SECONDS)
            if has_synced:
                self._withdraw(client, worker_id)

    def _may_sync(self) -> bool:
        actions = self._credentials.actions  # empty if there is no credentials file
        return not actions or _PERMISSION in actions

    def _sync(self, client: OrbitClient, worker_id: str) -> PlanSync:
        if self._schedules is None:
            # The first result is kept. If this worker's set changed, Orbit would think that it runs newer code.
            self._schedules = self._find()
        plans = {schedule.name: schedule.definition(client) for schedule in self._schedules}
        aliases = {
            schedule.name: [name for name in schedule.aliases if name not in plans] for schedule in self._schedules
        }
        send = partial(client.sync_plans, self._source, plans, worker_id=worker_id, aliases=aliases)
        try:
            return self._send_with_tasks(send)
        except NotFound as error:
            has_restored_queue = self._restore_queues(client, error)
            if not has_restored_queue:
                raise
            return self._send_with_tasks(send)

    def _send_with_tasks(self, send: Callable[..., PlanSync]) -> PlanSync:
        """Sync together with the tasks' descriptions and the refreshes. If Orbit refuses those, sync without them."""
        if not self._tasks:
            return send()
        outdated, self._outdated = self._outdated, ()
        answers = refreshes(outdated, self._tasks) if outdated else []
        documents, digest = _task_documents(self._tasks), options_digest(self._tasks)
        try:
            return send(tasks=documents, options_digest=digest, refreshes=answers)
        except (InvalidArgument, PayloadTooLarge) as error:
            result = send()  # This raises if the schedules are at fault.
            _log.error("Schedules that were set at run time cannot follow their tasks: %s", error.message)
            self._tasks = ()
            return result

    def _restore_queues(self, client: OrbitClient, error: NotFound) -> bool:
        """After a queue's deletion, look up the schedules' queues by name, which may create it again."""
        if not any("deleted" in detail for detail in error.details):
            return False
        names = {schedule.task.queue for schedule in self._schedules or ()}
        # Unlike `any`, the list does not stop at the first queue that exists.
        existing = [name for name in names if look_up_again(client, name)]
        return bool(existing)

    def _withdraw(self, client: OrbitClient, worker_id: str) -> None:
        """Tell Orbit that this worker has stopped, so that its set no longer counts."""
        client.timeout = LAST_REQUEST_SECONDS
        try:
            client.sync_plans(self._source, {}, worker_id=worker_id, stopping=True)
        except OrbitError as error:
            _log.debug("Orbit will notice within a minute that this worker has stopped: %s", error)

    def _log_result(self, result: PlanSync) -> None:
        for change, names in (("created", result.created), ("updated", result.updated)):
            for name in names:
                _log.info("The schedule of %s was %s.", name, change)
        for name in result.removed:  # This may be unintended: the task's module may no longer be imported.
            _log.warning("The schedule of %s was removed, because this worker's code does not declare it.", name)
        if result.conflicts:
            taken = ", ".join(result.conflicts)
            advice = "`orbit plan show NAME` prints the program that owns a plan, as its source"
            self._report(logging.ERROR, f"are incomplete: other plans already have the names {taken}. {advice}")
        elif not result.in_effect and self._schedules:
            self._report(logging.WARNING, "take effect once the workers with newer schedules have stopped")
        elif self._problem is not None:
            self._problem = None
            _log.info("The schedules of %s are in sync.", self._source)

    def _report(self, level: int, problem: str) -> None:
        if problem != self._problem:
            _log.log(level, "The schedules of %s %s.", self._source, problem)
        self._problem = problem


def _task_documents(tasks: Sequence[DeclaredTask]) -> list[dict[str, Any]]:
    """Describe each task once for all its versions. If their queues differ, omit the queue, so no plan is moved."""
    documents: dict[str, dict[str, Any]] = {}
    for task in tasks:
        document = documents.setdefault(task.handler, {"handler": task.handler, "queue": task.queue})
        if document.get("queue") != task.queue:
            document.pop("queue", None)
        if task.options.aliases:
            document["aliases"] = sorted({*document.get("aliases", ()), *task.options.aliases})
    return list(documents.values())


def _explained(error: Exception) -> str:
    if isinstance(error, PermissionDenied):
        return f"the credential needs {_PERMISSION} and access to the queues of all scheduled tasks ({error.message})"
    # The text of an ApiError includes the request's id, which would make each repetition look like a new problem.
    return error.message if isinstance(error, ApiError) else f"{type(error).__name__}: {error}"


class DeclaredTask(NamedTuple):
    """A task as the running code defines it, from which outdated plans are refreshed."""

    handler: str
    version: str
    queue: str
    priority: int | None
    options: TaskOptions
    run_of: Callable[[Mapping[str, Any]], SubmitTask]  # builds a run's submission from the stored one


def options_digest(tasks: Iterable[DeclaredTask]) -> str:
    """Return a hash of the tasks' options, by which Orbit tells the workers of two deploys apart."""
    descriptions = []
    for task in tasks:
        values = vars(task.options) | {"priority": task.priority, "retry": task.options.retry_policy}
        descriptions.append((task.handler, task.version, [_described(values[name]) for name in SCHEDULE_MEMBERS]))
    return hashlib.sha256(repr(sorted(descriptions)).encode()).hexdigest()


def _described(value: object) -> str:
    """Describe an option in the same way in every process. A function's `repr` has its address."""
    if isinstance(value, tuple):
        return repr(sorted(map(_described, value)))
    return "function" if callable(value) else repr(value)


def refreshes(plans: Sequence[OutdatedPlan], tasks: Iterable[DeclaredTask]) -> list[dict[str, Any]]:
    """Return each outdated plan's new options. A plan whose item has no `options` keeps its old ones."""
    task_by_name = {(task.handler, task.version): task for task in tasks}
    documents = []
    with fresh_connections():  # A key function may make queries.
        for plan in plans:
            document: dict[str, Any] = {"plan_id": plan.plan_id, "version": plan.version}
            documents.append(document)
            task = task_by_name.get((plan.task["handler"], plan.task["handler_version"]))
            if task is None:  # Other workers run that version.
                continue
            try:
                members = task.run_of(plan.task).members()
            except Exception as error:  # A task's key function can raise anything.
                _log.error("The schedule %s keeps its options: %s: %s", plan.name, type(error).__name__, error)
                continue
            document["options"] = {name: members[name] for name in SCHEDULE_MEMBERS.values() if name in members}
    return documents
