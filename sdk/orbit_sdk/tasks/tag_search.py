"""Describes a search for the tasks with a tag, and what it finds."""

from collections.abc import Sequence
from datetime import datetime
from typing import NamedTuple

from orbit_sdk.models.tasks import Attempt, Task
from orbit_sdk.states import TaskState

CANCELABLE = (TaskState.SCHEDULED, TaskState.READY, TaskState.RESERVED, TaskState.RUNNING, TaskState.UNKNOWN)


class TagSearch(NamedTuple):
    """The filters of a search. An empty `handlers` or `states` does not restrict the search."""

    tag: str
    limit: int
    handlers: Sequence[str] = ()
    states: Sequence[TaskState] = ()
    before: Task | datetime | None = None


class FoundTask(NamedTuple):
    task: Task
    attempts: list[Attempt]
    # The HTTP API does not show references.
    reference: str | None = None
