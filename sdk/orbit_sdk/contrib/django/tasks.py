"""Extends `django.tasks` tasks and results with idempotency keys, retries and reconciled outcomes."""

from dataclasses import dataclass, field, fields, replace
from importlib import import_module
from typing import Any

from orbit_sdk.contrib.django.compat import Task, TaskResult, TaskResultMismatch, package


class OrbitTaskFailed(Exception):
    """The task failed without raising an exception, for example because of a lost worker or an invalid payload."""


class OrbitTaskCanceled(Exception):
    """The task was cancelled."""


class OrbitTaskExpired(Exception):
    """The task's deadline passed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OrbitTask(Task):
    """A Django task with Orbit's options.

    `retry` is the maximum number of attempts, and declares the task safe to repeat. Without it, the task starts at most
    once. If its worker is lost or it raises `Unknown`, an operator must reconcile the outcome.

    `on_settled` is a task (or its module path) to enqueue after that reconciliation. It receives the same arguments,
    `outcome="SUCCEEDED"` or `"FAILED"`, and the operator's `result` if it has that parameter.

    `key` is the idempotency key: `task.using(key="order-1").enqueue(…)` creates one task, however often it is called.
    `resource_key` names a resource that only a limited number of tasks can hold at once.
    """

    key: str | None = None
    retry: int | None = None
    resource_key: str | None = None
    on_settled: Any = None

    def using(
        self, *, key: str | None = None, retry: int | None = None, resource_key: str | None = None, **changes: Any
    ) -> Any:
        """Return a copy of the task with different Django or Orbit options."""
        # Not `super()`: a dataclass with slots is not the class that this function was written in.
        changed = Task.using(self, **changes)
        own = {"key": key, "retry": retry, "resource_key": resource_key}
        return replace(changed, **{name: value for name, value in own.items() if value is not None})

    def __copy__(self) -> "OrbitTask":
        # Django 6.1 would import the task by its function's name and validate it again. Either can fail in a worker.
        copied = object.__new__(type(self))
        for member in fields(self):
            object.__setattr__(copied, member.name, getattr(self, member.name))
        return copied

    def get_result(self, result_id: str) -> Any:
        """Return a result of this task. Raises TaskResultDoesNotExist or TaskResultMismatch."""
        return self._own_result(self.get_backend().get_result(result_id))

    async def aget_result(self, result_id: str) -> Any:
        return self._own_result(await self.get_backend().aget_result(result_id))

    def _own_result(self, result: Any) -> Any:
        # Django makes the same check, but packages that import the backport cannot catch its exception.
        if result.task.func != self.func:
            raise TaskResultMismatch(f"The result belongs to {result.task.module_path}, not to {self.module_path}.")
        return result


@dataclass(frozen=True, slots=True, kw_only=True)
class OrbitTaskResult(TaskResult):
    """A task result that includes the task's state in Orbit.

    `metadata["orbit_state"]` is PENDING until the task reaches Orbit, and then its Orbit state. If Orbit rejects the
    task, it is REFUSED and `metadata["refusal"]` holds the reason. `metadata["task_id"]` is the Orbit task ID.
    """

    metadata: dict[str, Any] = field(default_factory=dict)

    def refresh(self) -> None:
        """Reload the task's state."""
        self._take_over(self.task.get_backend().get_result(self.id))

    async def arefresh(self) -> None:
        self._take_over(await self.task.get_backend().aget_result(self.id))

    def wait(self, timeout: float | None = None) -> Any:
        """Wait up to `timeout` seconds for the task to finish, and return this result, refreshed.

        It also returns if the outcome is unknown; `is_finished` is then false. Raises WaitTimeout, or ApiError if Orbit
        rejected the task. Raises TransactionManagementError inside the transaction that enqueued the task, because the
        task is sent only after the commit.
        """
        self.task.get_backend().wait_for(self.id, timeout)
        self.refresh()
        return self

    def _take_over(self, fresh: Any) -> None:
        self._set(**{member.name: getattr(fresh, member.name) for member in fields(fresh)})

    def _set(self, **members: Any) -> None:
        """Set fields of a frozen result, in the same way as Django's own backends."""
        for name, value in members.items():
            object.__setattr__(self, name, value)


def let_other_backends_take_our_options() -> None:
    """Make Django's ImmediateBackend and DummyBackend accept and ignore options such as `@task(retry=3)`."""
    for module, name in (("immediate", "ImmediateBackend"), ("dummy", "DummyBackend")):
        getattr(import_module(f"{package}.backends.{module}"), name).task_class = OrbitTask
