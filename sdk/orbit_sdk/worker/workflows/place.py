"""Tells where in a workflow the calling code is: in which step, and whether in a branch."""

import asyncio
import threading
from contextlib import AbstractContextManager
from contextvars import ContextVar

from orbit_sdk.models import workflow_calls
from orbit_sdk.worker.workflows.branches import current_task

_inside_once: ContextVar[Place | None] = ContextVar("orbit_inside_once", default=None)
_current_step: ContextVar[tuple[Place, str] | None] = ContextVar("orbit_current_step", default=None)


class Place:
    """Belongs to one attempt, and answers for the thread or asyncio task that asks."""

    def __init__(self, *, in_coroutine: bool) -> None:
        self.in_coroutine = in_coroutine
        self.handler_task: asyncio.Task[object] | None = None
        self._handler_thread: int | None = None

    def enter_handler(self) -> None:
        """Record the handler's own thread, so that any other thread counts as a branch."""
        self._handler_thread = threading.get_ident()

    @property
    def current(self) -> str | None:
        """The innermost step around the caller."""
        place, name = _current_step.get() or (None, None)
        return name if place is self else None

    @property
    def owning_step(self) -> str | None:
        """Like `current`, but in a thread pool it is the step that has submitted the caller."""
        return self.current or workflow_calls.step_name()

    @property
    def is_in_once_step(self) -> bool:
        return _inside_once.get() is self

    def is_in_branch(self) -> bool:
        if self.in_coroutine:
            return self.handler_task is None or current_task() is not self.handler_task
        return threading.get_ident() != self._handler_thread

    def in_step(self, name: str) -> AbstractContextManager[object]:
        return _current_step.set((self, name))

    def in_once_step(self) -> AbstractContextManager[object]:
        return _inside_once.set(self)
