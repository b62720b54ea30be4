"""Reads a task, and describes a search by tag, for Django results and App handles alike."""

import heapq
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from itertools import islice
from typing import NamedTuple

from orbit_sdk.contract.limits import PAGE_LIMIT_MAX
from orbit_sdk.encoding.text_forms import parse_instant
from orbit_sdk.encoding.wire import Call, Request
from orbit_sdk.errors import NotFound
from orbit_sdk.models.children import ChildCounts
from orbit_sdk.models.tasks import Attempt, Task
from orbit_sdk.models.waits import WaitingFor
from orbit_sdk.models.workflow_calls import SentCall
from orbit_sdk.states import TaskState
lazy from orbit_sdk.client.blocking import OrbitClient

# A task's ID begins with a time, which can be ahead of its `created_at`, but by less than this.
_ID_LEAD = timedelta(seconds=2)

CANCELABLE = (TaskState.SCHEDULED, TaskState.READY, TaskState.RESERVED, TaskState.RUNNING, TaskState.UNKNOWN)


class TaskReader:
    """Reads through the HTTP API. A `task_id` may also be a reference."""

    def __init__(self, client: OrbitClient) -> None:
        self.client = client

    def task(self, task_id: str) -> Task:
        """The task with its progress. A subclass may leave out `waiting`, the reason why the task has not started."""
        return self.client.get_task(task_id)

    def task_with_wait_reason(self, task_id: str) -> Task:
        """Like `task`, but with `waiting` even in a subclass."""
        return self.client.get_task(task_id)

    def sent_call(self, task_id: str, has_unsent_cancel: Callable[[str], bool] = lambda _: False) -> SentCall | None:
        """Describe a task for a workflow that repeats its call. `has_unsent_cancel` takes the task's own ID."""
        try:
            task = self.task(task_id)
            is_stopping = task.state in CANCELABLE and has_unsent_cancel(task.task_id)
            if task.state in CANCELABLE and not is_stopping:
                task = self.task(task_id)  # A relay may have delivered the cancel between the two reads.
        except NotFound:
            return None
        is_stopping |= task.state in CANCELABLE and task.cancel_requested
        return SentCall(task.tags, is_stopping or task.state is TaskState.CANCELED)

    def attempts(self, task_id: str) -> list[Attempt]:
        """The task's attempts, oldest first."""
        return list(self.client.task_attempts(task_id, page_size=PAGE_LIMIT_MAX))

    def child_counts(self, task_id: str) -> ChildCounts:
        return self.client.task_child_counts(task_id)

    def waiting_for(self, task_id: str) -> WaitingFor:
        """The answer is empty unless the task's own code waits."""
        waiting = self.client.get_task(task_id).waiting
        if waiting is None or waiting.reason != "WAITS":
            return WaitingFor()
        detail = waiting.detail
        until = parse_instant(detail["until"]) if "until" in detail else None
        return WaitingFor(tuple(detail.get("signals", ())), "children_left" in detail, until)

    def wait(self, task_id: str, timeout: float | None) -> Task:
        """Wait until the task has ended or is UNKNOWN. Raises WaitTimeout."""
        return self.client.wait_task(task_id, timeout=timeout)

    def with_tag(self, search: TagSearch) -> list[FoundTask]:
        return list(islice(self._matching(search), search.limit))

    def cancelable_with_tag(self, tag: str) -> dict[str, str | None]:
        """Map the ID of each cancelable task with the tag to its parent's ID.

        This includes a *shared* task: a debounced or unique one that lacks the tag, but does the work of a call that
        has it. A cancel of the tag may spare such a task. Its tagged children map to None, so that they are canceled
        directly, and not through their parent.
        """
        tasks = self.client.list_tasks(tag=tag, states=CANCELABLE, page_size=PAGE_LIMIT_MAX)
        parent_ids = {task.task_id: task.parent_task_id for task in tasks}
        request = Request("GET", "/v1/outbox:shared-tasks", query=(("tag", tag),))
        return with_shared_tasks(
            parent_ids, self.client.call(Call(request, lambda answer: answer.member("task_ids", list[str])))
        )

    def _matching(self, search: TagSearch) -> Iterator[FoundTask]:
        # A request can filter by only one handler, so lists are merged, newest first.
        ids_by_handler = [self._matching_ids(search, handler) for handler in search.handlers]
        task_ids = heapq.merge(*ids_by_handler, reverse=True) if ids_by_handler else self._matching_ids(search, None)
        for task_id in task_ids:
            with suppress(NotFound):  # Retention has just deleted it.
                task = self.task(task_id)
                # Its state may have changed since it was listed.
                if not search.states or task.state in search.states:
                    yield FoundTask(task, self.attempts(task_id) if task.attempts else [])

    def _matching_ids(self, search: TagSearch, handler: str | None) -> Iterator[str]:
        # The API filters only by time, so to stop before a task this asks for slightly more and compares the IDs.
        before = search.before
        until = before.created_at + _ID_LEAD if isinstance(before, Task) else before
        tasks = self.client.list_tasks(tag=search.tag, handler=handler, states=search.states, created_to=until)
        return (task.task_id for task in tasks if not isinstance(before, Task) or task.task_id < before.task_id)


def with_shared_tasks(parent_ids: dict[str, str | None], shared_ids: Iterable[str]) -> dict[str, str | None]:
    """Add the shared tasks to the tagged ones, as `TaskReader.cancelable_with_tag` describes."""
    untagged = dict.fromkeys(task_id for task_id in shared_ids if task_id not in parent_ids)
    their_children = dict.fromkeys(task_id for task_id, parent_id in parent_ids.items() if parent_id in untagged)
    return parent_ids | untagged | their_children


class TagSearch(NamedTuple):
    tag: str
    limit: int
    handlers: Sequence[str] = ()
    states: Sequence[TaskState] = ()
    before: Task | datetime | None = None


class FoundTask(NamedTuple):
    task: Task
    attempts: list[Attempt]
    # None if the task was read through the HTTP API, which does not show references.
    reference: str | None = None
