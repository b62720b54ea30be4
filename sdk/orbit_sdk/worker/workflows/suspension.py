"""Marks the code that has received the exception of a wait, so that it begins nothing until the wait is over.

`asyncio.gather(…, return_exceptions=True)` and `asyncio.wait` turn that exception into a value, so the mark also goes
to every asyncio task that awaits a marked one. It is kept in the context, and so reaches the threads and asyncio tasks
that marked code starts. Other branches have no mark, and continue.
"""

import asyncio
from collections.abc import Callable, Generator
from contextvars import Context
from typing import Any, Self

from orbit_sdk.models import attempt_scope, workflow_calls
from orbit_sdk.worker.workflows import task_groups
from orbit_sdk.worker.workflows.branches import current_task


def mark() -> None:
    """Mark the caller and whatever awaits it."""
    attempt_scope.update(is_suspended=True)
    own = current_task()
    graph = None if own is None else asyncio.capture_call_graph(own, limit=0)  # With this limit, it reads no frames.
    unvisited = [] if graph is None else [graph]
    while own is not None and unvisited:
        graph = unvisited.pop()
        if isinstance(graph.future, asyncio.Task) and graph.future.get_context() is not own.get_context():
            graph.future.get_context().run(attempt_scope.update, is_suspended=True)
        unvisited += graph.awaited_by


def new_task(coroutine: Any, **options: Any) -> asyncio.Task[Any]:
    """Create an asyncio task, for a task factory."""
    workflow = workflow_calls.current()
    if workflow is None:
        return asyncio.Task(coroutine, **options)
    lineage = workflow.next_lineage(lineage_of(current_task()))
    with attempt_scope.entered(attempt_scope.current().for_new_branch()):
        task = _BranchTask(coroutine, **options)
    task.lineage = lineage
    return task


def lineage_of(task: asyncio.Task[Any] | None) -> str:
    """Return a name that a branch has in every attempt, unless timing decides when its parent starts it."""
    return task.lineage if isinstance(task, _BranchTask) else ""


class _BranchTask(asyncio.Task[Any]):
    """An asyncio task of a workflow. It passes its mark on to code that begins to await it only after it was marked."""

    lineage = ""

    def __await__(self) -> Generator[Any, None, Any]:
        task_groups.note_awaiter(self)
        self._pass_mark_on()
        return super().__await__()

    def add_done_callback(self, callback: Callable[[Self], object], /, *, context: Context | None = None) -> None:
        task_groups.note_awaiter(self, callback)
        self._pass_mark_on()
        # An explicit None would not be replaced with the current context.
        super().add_done_callback(callback, **({} if context is None else {"context": context}))

    def exception(self) -> BaseException | None:
        self._pass_mark_on()
        return super().exception()

    def _pass_mark_on(self) -> None:
        if attempt_scope.of(self.get_context()).is_suspended and current_task() is not None:
            mark()
