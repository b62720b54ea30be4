"""Extends the result of a `django.tasks` task with its state in Orbit."""

from dataclasses import dataclass, field, fields
from typing import Any

from orbit_sdk.contrib.django.compat import TaskResult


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
