"""The handle of a submitted task, and the errors that `get` raises."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Generic, TypeVar, cast

from orbit_sdk.errors import OrbitError, RevisionConflict, WaitTimeout
from orbit_sdk.models.tasks import Accepted, Task
from orbit_sdk.states import TaskState
from orbit_sdk.worker.handling.flows import FLOW_HANDLER

if TYPE_CHECKING:
    from orbit_sdk.app.app import App

R = TypeVar("R")
_FLOW_STOP_SECONDS = 5.0  # an attempt of a flow only submits parts or reads their results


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


class TaskExpired(TaskNotSucceeded):
    """The task's deadline passed."""


class TaskOutcomeUnknown(TaskNotSucceeded):
    """The task may or may not have taken effect. Call `get` again after an operator has reconciled it."""


class TaskHandle(Generic[R]):
    """A reference to a submitted task, similar to Celery's `AsyncResult`."""

    _restore: Callable[[Any], Any] | None = None  # gives the result the types that the task's annotation names

    def __init__(self, app: App, accepted: Accepted) -> None:
        self._app = app
        self.accepted = accepted

    def __repr__(self) -> str:
        return f"<TaskHandle {self.task_id}>"

    @property
    def task_id(self) -> str:
        return self.accepted.task_id

    @property
    def deduplicated(self) -> bool:
        """Whether the idempotency key was already used, so this handle refers to the earlier task."""
        return self.accepted.deduplicated

    def task(self) -> Task:
        """Fetch the task's current state."""
        return self._app.client.get_task(self.task_id)

    @property
    def state(self) -> TaskState:
        return self.task().state

    def get(self, timeout: float | None = None) -> R:
        """Wait for the result, at most `timeout` seconds.

        Raises WaitTimeout, TaskFailed, TaskCanceled, TaskExpired or TaskOutcomeUnknown.
        """
        task = self._app.client.wait_task(self.task_id, timeout=timeout)
        if task.state is TaskState.SUCCEEDED:
            return cast(R, task.result if self._restore is None else self._restore(task.result))
        if task.state is TaskState.CANCELED:
            raise TaskCanceled(task, "was cancelled")
        if task.state is TaskState.EXPIRED:
            raise TaskExpired(task, "passed its deadline")
        if task.state is TaskState.UNKNOWN:
            raise TaskOutcomeUnknown(task, "has an unknown outcome, which an operator must reconcile")
        raise TaskFailed(task)

    def cancel(self, reason: str | None = None) -> Task:
        """Cancel the task at any revision, including the parts of a flow. A running task is asked to stop.

        Raises FailedPrecondition if the task has finished in another state or its outcome is unknown.
        """
        task = self._cancel(reason)
        if task.handler == FLOW_HANDLER and task.state is TaskState.RUNNING:
            # The running attempt can still submit parts. Cancel those too, once it has ended.
            with suppress(WaitTimeout):
                task = self._app.client.wait_task(task.task_id, timeout=_FLOW_STOP_SECONDS)
            if task.state is TaskState.CANCELED:
                return self._cancel(reason)
        return task

    def _cancel(self, reason: str | None) -> Task:
        while True:
            task = self.task()
            is_flow = task.handler == FLOW_HANDLER
            with suppress(RevisionConflict):  # it changed since it was read: read it again
                return self._app.client.cancel_task(task.task_id, task.revision, reason=reason, children=is_flow)
