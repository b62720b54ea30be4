"""Describes a search for the tasks with a tag, and what it finds."""

from collections.abc import Sequence
from datetime import datetime
from typing import NamedTuple

from orbit_sdk.models.tasks import Attempt, Task
from orbit_sdk.states import TaskState

CANCELABLE = (TaskState.SCHEDULED, TaskState.READY, TaskState.RESERVED, TaskState.RUNNING)


class TagSearch(NamedTuple):
    """The filters of a search. If `handlers` or `states` is empty, it matches everything."""

    tag: str
    limit: int
    handlers: Sequence[str] = ()
    states: Sequence[TaskState] = ()
    before: Task | datetime | None = None


class FoundTask(NamedTuple):
    """A task that a search has found, with its attempts."""

    task: Task
    attempts: list[Attempt]
    reference: str | None = None  # The HTTP API does not show it.
