"""Describes a search for the tasks with a tag, and what it finds."""

from collections.abc import Sequence
from datetime import datetime
from typing import NamedTuple

from orbit_sdk.models.tasks import Attempt, Task
from orbit_sdk.states import TaskState

# The states that a search uses to find the tasks to cancel by tag.
CANCELABLE = (TaskState.SCHEDULED, TaskState.READY, TaskState.RESERVED, TaskState.RUNNING, TaskState.UNKNOWN)


class TagSearch(NamedTuple):
    """The filters of a search. An empty `handlers` or `states` does not restrict the search."""

    tag: str
    limit: int
    handlers: Sequence[str] = ()
    states: Sequence[TaskState] = ()
    # If set, only the tasks that were created before this task or time match.
    before: Task | datetime | None = None


class FoundTask(NamedTuple):
    """A task that a search has found, with its attempts."""

    task: Task
    attempts: list[Attempt]
    # The task's reference is None if the task was read through the HTTP API, which does not show references.
    reference: str | None = None
