"""Reads a task for Django results and App handles alike."""

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.limits import PAGE_LIMIT_MAX
from orbit_sdk.models.children import ChildCounts
from orbit_sdk.models.tasks import Attempt, Task


class TaskReader:
    """Reads through the HTTP API. Each method takes a task's ID or its reference, and raises NotFound."""

    def __init__(self, client: OrbitClient) -> None:
        self.client = client

    def task(self, task_id: str) -> Task:
        """The task with its progress. A subclass may leave out `waiting`."""
        return self.client.get_task(task_id)

    def task_with_wait_reason(self, task_id: str) -> Task:
        return self.client.get_task(task_id)

    def attempts(self, task_id: str) -> list[Attempt]:
        """The task's attempts, oldest first."""
        return list(self.client.task_attempts(task_id, page_size=PAGE_LIMIT_MAX))

    def child_counts(self, task_id: str) -> ChildCounts:
        return self.client.task_child_counts(task_id)

    def wait(self, task_id: str, timeout: float | None) -> Task:
        """Wait until the task has ended or is UNKNOWN. Raises WaitTimeout."""
        return self.client.wait_task(task_id, timeout=timeout)
