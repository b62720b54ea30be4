"""The handle of a submitted task, and the errors that `get` raises."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Self, cast

from orbit_sdk.app.app_client import AppClient
from orbit_sdk.client.async_polling import poll_task
from orbit_sdk.encoding.names import reference_of
from orbit_sdk.encoding.typed_marks import unwrapped
from orbit_sdk.errors import OrbitError
from orbit_sdk.models.tasks import Accepted, Task
from orbit_sdk.states import TaskState
from orbit_sdk.tasks.controls import Control, Controls, DirectControl
from orbit_sdk.tasks.reading import TaskReader
from orbit_sdk.worker.handling.flows import FLOW_HANDLER
from orbit_sdk.worker.handling.large_flows import full_result
lazy from orbit_sdk.client.blocking import OrbitClient


class TaskNotSucceeded(OrbitError):
    """The task did not succeed, so it has no result. `task` holds its last known state."""

    def __init__(self, task: Task, outcome: str) -> None:
        self.task = task
        super().__init__(f"task {task.task_id} ({task.handler}) {outcome}")


class TaskFailed(TaskNotSucceeded):
    """The task failed permanently. `code`, `message` and `details` describe the error."""

    def __init__(self, task: Task) -> None:
        self.code = task.error.code if task.error else ""
        self.message = task.error.message if task.error else ""
        self.details = task.error.details if task.error else None
        super().__init__(task, f"failed: {self.code}: {self.message}")


class TaskCanceled(TaskNotSucceeded):
    """The task was canceled."""


class TaskSuperseded(TaskCanceled):
    """A later task with the same debounce key replaced the task. `superseded_by` is the ID of that task."""

    def __init__(self, task: Task) -> None:
        self.superseded_by = task.superseded_by
        super().__init__(task, f"was superseded by task {task.superseded_by}")


class TaskExpired(TaskNotSucceeded):
    """The task's deadline passed."""


class TaskOutcomeUnknown(TaskNotSucceeded):
    """The task may or may not have taken effect. Call `get` again after an operator has reconciled it."""


class TaskHandle[R](Controls):
    """A reference to a submitted task, similar to Celery's `AsyncResult`.

    It inherits the methods that act on the task, such as `cancel`, from `Controls`.
    """

    # Converts the stored result to the types in the task's return annotation.
    _restore: Callable[[Any], Any] | None = None
    _key: str | None = None  # the call's idempotency key, which tells it from other calls that share its task

    def __init__(self, app: AppClient, accepted: Accepted, key: str | None = None) -> None:
        self._app = app
        self._key = key
        self.accepted = accepted

    def __repr__(self) -> str:
        return f"<TaskHandle {self.task_id}>"

    @property
    def id(self) -> str:
        """An ID that the client, the CLI and the admin site accept. It is known as soon as the handle exists.

        A handle cannot be pickled, so store this instead.
        """
        return self.task_id

    @property
    def task_id(self) -> str:
        """The server's ID for the task. Without the outbox, it equals `id`."""
        return self.accepted.task_id

    @property
    def deduplicated(self) -> bool:
        """Whether the idempotency key or the unique key was in use, so this handle refers to the earlier task.

        With the outbox, only the idempotency key counts.
        """
        return self.accepted.deduplicated

    def task(self) -> Task:
        """Fetch the task's current state."""
        return self._reader().task_with_wait_reason(self.task_id)

    @property
    def state(self) -> TaskState:
        """The task's current state."""
        return self._reader().task(self.task_id).state

    async def atask(self) -> Task:
        """The async form of `task`."""
        return await self._in_thread(self.task)

    async def astate(self) -> TaskState:
        """The async form of `state`."""
        return await self._in_thread(lambda: self.state)

    def get(self, timeout: float | None = None) -> R:
        """Wait for the result, at most `timeout` seconds.

        Raises WaitTimeout, TaskFailed, TaskCanceled, TaskExpired or TaskOutcomeUnknown. For a debounced task that was
        replaced, the TaskCanceled is a TaskSuperseded.

        An unreachable server is retried until the timeout, or for a minute without one. The call can overrun the
        timeout by 5 seconds.
        """
        task = self._reader().wait(self.task_id, timeout)
        if task.state is TaskState.SUCCEEDED:
            # A large flow (chain, group or chord) stores a short result, which is completed from its child tasks.
            result = full_result(task.result, lambda: self._client) if task.handler == FLOW_HANDLER else task.result
            return cast(R, (self._restore or unwrapped)(result))
        if task.state is TaskState.CANCELED and task.superseded_by is not None:
            raise TaskSuperseded(task)
        if task.state is TaskState.CANCELED:
            raise TaskCanceled(task, "was cancelled")
        if task.state is TaskState.EXPIRED:
            raise TaskExpired(task, "passed its deadline")
        if task.state is TaskState.UNKNOWN:
            raise TaskOutcomeUnknown(task, "has an unknown outcome, which an operator must reconcile")
        raise TaskFailed(task)

    async def aget(self, timeout: float | None = None) -> R:  # noqa: ASYNC109 (as in `get`)
        """The async form of `get`. It polls at least once a second, and occupies no thread between polls."""

        async def check() -> R:
            return await self._in_thread(lambda: self.get(0))

        return await poll_task(self.id, check, timeout)

    @property
    def _client(self) -> OrbitClient:
        return self._app.client

    def _reader(self) -> TaskReader:
        return TaskReader(self._client)

    def _for_task(self, task_id: str) -> Self:
        handle = FoundHandle(self._app, task_id)
        handle._restore = self._restore
        return cast(Self, handle)

    def _control(self) -> Control:
        return DirectControl(self._client, self.task_id, None if self._key is None else reference_of(self._key))


class FoundHandle(TaskHandle[Any]):
    """The handle of a task that was looked up by its ID. It has no receipt."""

    def __init__(self, app: AppClient, task_id: str) -> None:
        self._app = app
        self._task_id = task_id

    @property
    def task_id(self) -> str:
        return self._task_id

    @property
    def deduplicated(self) -> bool:
        return False


class Found(NamedTuple):
    """A task that was looked up by its ID, with the name and version of its handler."""

    handle: TaskHandle[Any]
    name: str
    version: str
    tags: Sequence[str]
