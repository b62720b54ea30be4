"""Keeps a wait from interrupting the steps of an `asyncio.TaskGroup`.

A group cancels its tasks when one raises, and a wait raises `Suspended`. So while a group is open, that exception is
*held* until the other branches' operations have ended.
"""

import asyncio
from collections.abc import Iterable
from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import Any

from orbit_sdk.worker.outcomes import Suspended
from orbit_sdk.worker.workflows.waits import Waits
from orbit_sdk.worker.workflows.work import Call, CoroutineSteps, Work

type Task = asyncio.Task[Any]

# In this many iterations of the event loop, new branches begin, and a failure reaches the groups around it.
_SETTLING_ITERATIONS = 10

_of_attempt: ContextVar[TaskGroups | None] = ContextVar("orbit_task_groups", default=None)


def note_awaiter(task: Task, callback: object = None) -> None:
    """Note that something awaits `task`. A group shows itself only by the callback that it adds."""
    groups = _of_attempt.get()
    if groups is not None:
        groups.add_awaiter(task, is_group=isinstance(getattr(callback, "__self__", None), asyncio.TaskGroup))


class TaskGroups:
    """Belongs to one attempt of an async workflow."""

    def __init__(self, operations: CoroutineSteps) -> None:
        self._operations = operations
        self._members: dict[Task, bool] = {}  # the groups' unfinished tasks, and whether other code awaits each too
        self._holding: dict[Task, Iterable[asyncio.Future[None]]] = {}  # with the operations around each wait

    def watching(self) -> AbstractContextManager[object]:
        return _of_attempt.set(self)

    def add_awaiter(self, task: Task, *, is_group: bool) -> None:
        if is_group:
            self._members[task] = False
            asyncio.Task.add_done_callback(task, self._members.pop)
        elif task in self._members:
            self._members[task] = True

    def holding_wait(self, work: Work, waits: Waits) -> Work:
        try:
            return (yield from work)
        except Suspended as suspended:
            try:
                if self._members:
                    yield Call(self._wait_for_other_operations)
            except asyncio.CancelledError:
                waits.withdraw(suspended)
                raise
            waits.is_final = True  # The group now cancels the other branches, whose waits must still wake the task.
            raise

    async def _wait_for_other_operations(self) -> None:
        own = asyncio.current_task()
        assert own is not None  # noqa: S101 (for the type checker)
        self._holding[own] = self._operations.around_caller()
        try:
            while True:
                for _ in range(_SETTLING_ITERATIONS):
                    await asyncio.sleep(0)
                if not (others := self._independent_operations()):
                    return
                await asyncio.wait(others, return_when=asyncio.FIRST_COMPLETED)
        finally:
            del self._holding[own]

    def _independent_operations(self) -> set[asyncio.Future[None]]:
        """Return the running operations that can end before a held wait does."""
        blocked = set(self._holding)
        unvisited = [asyncio.capture_call_graph(task, limit=0) for task in self._holding]
        while unvisited:
            graph = unvisited.pop()
            assert graph is not None  # noqa: S101 (for the type checker)
            # The body of a group goes on, although asyncio lists it as awaiting the group's tasks.
            if self._members.get(graph.future, True):  # type: ignore[call-overload]
                blocked.update(awaiter.future for awaiter in graph.awaited_by)  # type: ignore[misc]
            unvisited += graph.awaited_by
        return self._operations.outside(blocked).difference(*self._holding.values())
