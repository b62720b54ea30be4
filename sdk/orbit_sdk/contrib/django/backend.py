"""Implements a `TASKS` backend on Orbit.

    TASKS = {
        "default": {
            "BACKEND": "orbit_sdk.contrib.django.OrbitBackend",
            "QUEUES": ["default", "email"],             # default: ["default"]; made in Orbit with their first task
            "OPTIONS": {
                "URL": "https://orbit.example",         # default: ORBIT_URL, or the credentials file's own
                "CREDENTIALS_FILE": "/etc/orbit.json",  # default: ORBIT_CREDENTIALS_FILE
                "POLICY": "STRICT",                     # default: the file's, else AGED
            },
        }
    }

`enqueue` writes a row into the project's own database, inside whatever transaction is open; `manage.py orbit` sends it.
Without URL, file and environment, `manage.py orbit` starts a node of its own for development.

Priorities run from −100 to 100, higher first. In a STRICT namespace they become −9 to 9, in an AGED one 0 to 9 (what is
below 0 becomes 0): `round(priority × 9 / 100)`, so that eleven neighbours share a level and 0 stays 0.

Orbit's states become READY (SCHEDULED, READY, RESERVED), RUNNING (RUNNING, and UNKNOWN: it is no end), SUCCESSFUL,
FAILED (FAILED, CANCELED, EXPIRED). The real one is in `result.metadata["orbit_state"]`.
"""

from collections.abc import Iterable, Mapping, Sequence
from datetime import timedelta
from functools import cached_property
from typing import Any, ClassVar

from django.core import checks
from django.utils import timezone

from orbit_sdk import in_memory
from orbit_sdk.client import OrbitClient
from orbit_sdk.contrib.django import compat, tasks
from orbit_sdk.contrib.django.compat import InvalidTaskError, TaskResultDoesNotExist, TaskResultStatus
from orbit_sdk.contrib.django.connection import find_credentials, is_configured
from orbit_sdk.contrib.django.payloads import is_payload as is_payload
from orbit_sdk.contrib.django.payloads import known_task as known_task
from orbit_sdk.errors import ConfigError, InvalidRequest, NotFound
from orbit_sdk.jsoncodec import decode
from orbit_sdk.limits import AGED_PRIORITY_MAX, HORIZON_MS_MAX, RETRY_ATTEMPTS_MAX
from orbit_sdk.models.tasks import RetryPolicy, SubmitTask, Task
from orbit_sdk.names import is_id
from orbit_sdk.states import EventType, Policy, TaskState
from orbit_sdk.wire import check_key

VERSION = "v1"
_STATUS = {
    TaskState.SCHEDULED: TaskResultStatus.READY,
    TaskState.READY: TaskResultStatus.READY,
    TaskState.RESERVED: TaskResultStatus.READY,
    TaskState.RUNNING: TaskResultStatus.RUNNING,
    TaskState.UNKNOWN: TaskResultStatus.RUNNING,
    TaskState.SUCCEEDED: TaskResultStatus.SUCCESSFUL,
    TaskState.FAILED: TaskResultStatus.FAILED,
    TaskState.CANCELED: TaskResultStatus.FAILED,
    TaskState.EXPIRED: TaskResultStatus.FAILED,
}


class OrbitBackend(compat.BaseTaskBackend):
    """Enqueues into the project's outbox, and reads results from the outbox and from Orbit."""

    task_class = tasks.OrbitTask
    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    # Backends are made per thread; the functions that were made tasks belong to the process.
    known_tasks: ClassVar[dict[tuple[str, str], Any]] = {}

    # -- Set-up

    @property
    def client(self) -> OrbitClient:
        """For everything but `enqueue`. Raises ConfigError if nothing says where Orbit is."""
        return in_memory.orbit or self._own_client

    @cached_property
    def _own_client(self) -> OrbitClient:
        return OrbitClient.from_credentials(find_credentials(self.options))

    @property
    def policy(self) -> Policy:
        """Makes no request, because `enqueue` needs it."""
        if "POLICY" in self.options:
            return Policy(self._policy_name())
        try:
            return self.client.credentials.policy or Policy.AGED
        except ConfigError:
            return Policy.AGED  # a web process may do without credentials

    def _policy_name(self) -> str:
        return str(self.options.get("POLICY", Policy.AGED)).strip().upper()

    def check(self, **kwargs: Any) -> Iterable[checks.CheckMessage]:
        unknown = sorted(self.options.keys() - {"URL", "CREDENTIALS_FILE", "POLICY"})
        if unknown:
            yield self._error(f"OPTIONS has no {', '.join(unknown)}: known are URL, CREDENTIALS_FILE and POLICY")
        if self._policy_name() not in list(Policy):
            yield self._error(f"POLICY must be AGED or STRICT, not {self.options['POLICY']!r}")
        if is_configured(self.options):
            yield from self.check_connection()

    def check_connection(self) -> Iterable[checks.CheckMessage]:
        """Missing credentials are only a warning: a web process that just enqueues needs none."""
        try:
            self.client  # noqa: B018 (created on first use)
        except ConfigError as error:
            yield checks.Warning(f"TASKS[{self.alias!r}]: {error}", id="orbit_sdk.W001")

    def _error(self, message: str) -> checks.CheckMessage:
        return checks.Error(f"TASKS[{self.alias!r}]: {message}", id="orbit_sdk.E001")

    def validate_task(self, task: Any) -> None:
        super().validate_task(task)
        horizon = timedelta(milliseconds=HORIZON_MS_MAX)
        if task.run_after and timezone.is_aware(task.run_after) and task.run_after - timezone.now() > horizon:
            raise InvalidTaskError("run_after must be at most 31 days ahead.")
        if task.retry is not None and not (type(task.retry) is int and 1 <= task.retry <= RETRY_ATTEMPTS_MAX):
            raise InvalidTaskError(f"retry must be a number of attempts from 1 to {RETRY_ATTEMPTS_MAX}.")
        if task.key is not None:
            try:
                check_key(task.key)
            except InvalidRequest as error:
                raise InvalidTaskError(str(error)) from None
        self.known_tasks.setdefault((self.alias, task.module_path), task)

    # -- Enqueueing

    def enqueue(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Write the task into the outbox: it exists if and only if the transaction that is open now commits.

        Raises InvalidRequest for arguments that cannot be sent, OutboxConflict for a key with other content.
        """
        from orbit_sdk.contrib.django import outbox

        self.validate_task(task)
        key = task.key or outbox.new_key()
        reference = outbox.reference_of(key)
        result = self._result(task, reference, args=list(args), kwargs=dict(kwargs))
        run_after = task.run_after
        if run_after is not None and timezone.is_naive(run_after):  # without USE_TZ: in the project's own zone
            run_after = timezone.make_aware(run_after)
        request = SubmitTask(
            queue=task.queue_name,
            handler=task.module_path,
            handler_version=VERSION,
            payload={"id": reference, "args": result.args, "kwargs": result.kwargs, "priority": task.priority},
            priority=orbit_priority(task.priority, self.policy),
            available_at=run_after,
            retry=None if task.retry is None else RetryPolicy.safe(task.retry),
            resource_key=task.resource_key,
        )
        entry = outbox.add(key, request, is_new=task.key is None)
        result._set(enqueued_at=entry.created_at, metadata={"orbit_state": str(entry.state)})
        compat.task_enqueued.send(type(self), task_result=result)
        return result

    # -- Results

    def get_result(self, result_id: str) -> Any:
        """Raises TaskResultDoesNotExist for a malformed id, or one that the outbox or Orbit no longer keeps."""
        entry = self._entry(result_id)
        request = decode(entry.request)
        payload = request["payload"]
        found = known_task(request["handler"]) if is_payload(payload) else None
        if found is None:
            raise TaskResultDoesNotExist(f"{result_id} is not a task of this project: {request['handler']}")
        task = found.using(priority=payload["priority"], queue_name=request["queue"], backend=self.alias)
        result = self._result(task, result_id, args=payload["args"], kwargs=payload["kwargs"])
        result._set(enqueued_at=entry.created_at, metadata={"orbit_state": str(entry.state)})
        if entry.task_id:
            self._read_from_orbit(result, entry.task_id)
        elif entry.error_code:
            result.metadata.update(refusal=f"{entry.error_code}: {entry.error_message}")
        return result

    def _entry(self, result_id: str) -> Any:
        from orbit_sdk.contrib.django import outbox

        entry = outbox.find(result_id) if is_id(result_id) else None
        if entry is None:
            raise TaskResultDoesNotExist(result_id)
        return entry

    def _read_from_orbit(self, result: Any, task_id: str) -> None:
        try:
            row = self.client.get_task(task_id)
        except NotFound:
            raise TaskResultDoesNotExist(result.id) from None
        result.metadata.update(
            orbit_state=str(row.state), priority=row.priority, revision=row.revision, task_id=row.task_id
        )
        result._set(status=_STATUS[row.state], finished_at=row.finished_at, worker_ids=worker_ids(row.attempts))
        if row.attempts:
            events = self.client.task_events(row.task_id, page_size=200)
            starts = [event.created_at for event in events if event.type is EventType.STARTED]
            result._set(started_at=min(starts, default=None), last_attempted_at=max(starts, default=None))
        if row.state is TaskState.SUCCEEDED:
            result._set(_return_value=row.result)
        elif _STATUS[row.state] is TaskResultStatus.FAILED:
            result.errors.append(_error(row))

    def wait_for(self, result_id: str, timeout: float | None) -> None:
        """Block until the task has ended or its outcome is unknown; see `OrbitTaskResult.wait`."""
        from orbit_sdk.contrib.django import outbox

        self._entry(result_id)
        task_id, left = outbox.wait_until_sent(result_id, timeout=timeout)
        self.client.wait_task(task_id, timeout=left)

    def _result(self, task: Any, reference: str, *, args: list[Any], kwargs: dict[str, Any]) -> tasks.OrbitTaskResult:
        return tasks.OrbitTaskResult(
            task=task,
            id=reference,
            status=TaskResultStatus.READY,
            enqueued_at=None,
            started_at=None,
            finished_at=None,
            last_attempted_at=None,
            args=args,
            kwargs=kwargs,
            backend=self.alias,
            errors=[],
            worker_ids=[],
        )


def orbit_priority(priority: int, policy: Policy) -> int:
    """−100 to 100 as −9 to 9 (STRICT) or 0 to 9 (AGED); larger stays more urgent, or as urgent."""
    level = round(priority * AGED_PRIORITY_MAX / 100)
    return level if policy is Policy.STRICT else max(0, level)


def worker_ids(attempts: int) -> list[str]:
    """Django counts the attempts of a result by these."""
    return [f"attempt-{number}" for number in range(1, attempts + 1)]


def class_path(kind: type[Exception]) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def _error(row: Task) -> Any:
    text = f"{row.error.code}: {row.error.message}" if row.error is not None else str(row.state)
    details = row.error.details if row.error is not None and row.state is TaskState.FAILED else None
    known = details if isinstance(details, dict) else {}
    path = known.get("exception_class")
    if not isinstance(path, str):
        kinds = {TaskState.CANCELED: tasks.OrbitTaskCanceled, TaskState.EXPIRED: tasks.OrbitTaskExpired}
        path = class_path(kinds.get(row.state, tasks.OrbitTaskFailed))
    return compat.TaskError(exception_class_path=path, traceback=str(known.get("traceback", text)))
