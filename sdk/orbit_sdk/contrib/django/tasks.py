"""Extends the tasks and results of `django.tasks` with keys, retries and outcomes that an operator settled."""

from dataclasses import dataclass, field, fields, replace
from importlib import import_module
from typing import Any

from orbit_sdk.contrib.django.compat import Task, TaskResult, TaskResultMismatch, package


class OrbitTaskFailed(Exception):
    """The task failed in a way that has no exception of the project's: its worker was lost, its payload did not fit."""


class OrbitTaskCanceled(Exception):
    """The task was cancelled."""


class OrbitTaskExpired(Exception):
    """The task's deadline passed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OrbitTask(Task):
    """A task with Orbit's options.

    `retry` is the number of attempts of work that is safe to repeat; without it a task starts once, and a person
    settles what became of it if its worker was lost or it raised `Unknown`. `on_settled` is the task (or its module
    path) that is enqueued then, with the same arguments, `outcome="SUCCEEDED"` or `"FAILED"` and, if it has such a
    parameter, the `result` that the person gave. `key` is the identity of the next enqueue
    (`task.using(key="order-1").enqueue(…)`): the same key is the same task. `resource_key` names what only so many
    tasks may hold at once.
    """

    key: str | None = None
    retry: int | None = None
    resource_key: str | None = None
    on_settled: Any = None

    def using(
        self, *, key: str | None = None, retry: int | None = None, resource_key: str | None = None, **changes: Any
    ) -> Any:
        """A copy with other options, Orbit's as well as Django's."""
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
    """A result that also says what Orbit knows of the task.

    `metadata["orbit_state"]` is PENDING until the task has reached Orbit (REFUSED if Orbit would not have it, with the
    reason in `["refusal"]`), then Orbit's own state; `["task_id"]` is the task's id there.
    """

    metadata: dict[str, Any] = field(default_factory=dict)

    def refresh(self) -> None:
        """Read the task again."""
        self._take_over(self.task.get_backend().get_result(self.id))

    async def arefresh(self) -> None:
        self._take_over(await self.task.get_backend().aget_result(self.id))

    def wait(self, timeout: float | None = None) -> Any:
        """Wait until the task has ended, at most `timeout` seconds, and give this result, refreshed.

        An outcome that nobody can know also ends the wait: `is_finished` is then still false. Raises WaitTimeout,
        ApiError if Orbit refused the task, and TransactionManagementError inside the transaction that enqueued it: it
        is sent when that commits.
        """
        self.task.get_backend().wait_for(self.id, timeout)
        self.refresh()
        return self

    def _take_over(self, fresh: Any) -> None:
        self._set(**{member.name: getattr(fresh, member.name) for member in fields(fresh)})

    def _set(self, **members: Any) -> None:
        """Results are frozen for everybody but their backend; this is how Django's own backends fill them."""
        for name, value in members.items():
            object.__setattr__(self, name, value)


def let_other_backends_take_our_options() -> None:
    """Django's ImmediateBackend and DummyBackend, for a project's tests, accept `@task(retry=3)` and ignore it."""
    for module, name in (("immediate", "ImmediateBackend"), ("dummy", "DummyBackend")):
        getattr(import_module(f"{package}.backends.{module}"), name).task_class = OrbitTask
