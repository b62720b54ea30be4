"""Keeps a canceled task from beginning a step, a wait, a child or a call, unless that undoes its work.

Work counts as undoing if the task's code has noticed the cancel:

- It begins while `Cancelled` is being handled, in an `except` or `finally` block.
- Its branch has found `ctx.cancelled` to be true.
- It is inside a step or an asyncio task that began in one of these ways.
"""

import asyncio
import sys
from contextlib import AbstractContextManager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Final

from orbit_sdk.worker.outcomes import Cancelled
from orbit_sdk.worker.workflows.suspension import new_task

REQUESTED: Final = "REQUESTED"
LEASE_LOST: Final = "LEASE_LOST"

# The cancellation that the current code is undoing. A flag would not do, because a thread of a pool keeps its context
# from one attempt to the next.
_undoing: ContextVar[Cancellation | None] = ContextVar("orbit_undoing", default=None)
# The cancellation of the attempt whose coroutine is running, for `_TaskFactory`.
_of_coroutine: ContextVar[Cancellation | None] = ContextVar("orbit_cancellation", default=None)


class Cancellation:
    """Records whether one attempt was canceled, and how its code has reacted."""

    def __init__(self) -> None:
        self.reason: str | None = None  # why the attempt should stop, which may also be a timeout or a lost lease
        self.is_requested = False
        self.has_lost_lease = False
        self.has_noticed = False  # The task's code has asked, and has learned of the cancel.
        self.has_refused = False  # An operation has raised Cancelled.
        self.has_undone = False  # An operation that undoes has begun.

    def check_for_caller(self) -> CancelCheck:
        """Decide now whether an operation undoes, because it may begin later in another branch."""
        return CancelCheck(self, is_undo=self._is_caller_undoing())

    def notice(self) -> None:
        """Treat the caller's later work as undoing, if the task was canceled."""
        if self.is_requested:
            self.has_noticed = True
            _undoing.set(self)

    def raise_if_ignored(self) -> None:
        """Raise Cancelled for a task that ignored a refusal and returned, because its work is incomplete."""
        if self.has_refused and not self.has_undone:
            raise Cancelled(LEASE_LOST if self.has_lost_lease else REQUESTED)

    def in_event_loop(self) -> AbstractContextManager[object]:
        """Let the asyncio tasks that the block creates undo if their creator does, by installing `_TaskFactory`."""
        loop = asyncio.get_running_loop()
        factory = loop.get_task_factory()
        if not isinstance(factory, _TaskFactory):
            loop.set_task_factory(_TaskFactory(factory))
        return _of_coroutine.set(self)

    def _is_caller_undoing(self) -> bool:
        return self.is_requested and (_undoing.get() is self or _comes_from_cancel(sys.exception()))


@dataclass(frozen=True, slots=True)
class CancelCheck:
    """Decides whether one step, wait, child or call may begin. `is_undo` says that it undoes earlier work."""

    cancellation: Cancellation = field(default_factory=Cancellation)
    is_undo: bool = False

    @property
    def refuses(self) -> bool:
        return self.cancellation.is_requested and not self.is_undo

    def require_lease(self) -> None:
        """Raise Cancelled if a step could not be recorded. Another attempt would run it again."""
        if self.cancellation.has_lost_lease:
            self.cancellation.has_refused = True
            raise Cancelled(LEASE_LOST)

    def before_new_work(self) -> None:
        """Raise Cancelled if the operation must not begin. Work that an earlier attempt has recorded is not new."""
        if self.refuses:
            self.cancellation.has_refused = True
            raise Cancelled(REQUESTED)
        if self.is_undo:
            self.cancellation.has_undone = True

    def inherited(self) -> AbstractContextManager[object]:
        """Make the block's code undo if this operation does. What it notices does not outlast the block."""
        return _undoing.set(self.cancellation if self.is_undo else None)

    def scope(self, step: str | None) -> str | None:
        """Return the scope of the operation's children.

        Undoing has its own, or a replay, which does not undo, would mistake those children for its regular ones.
        """
        return f"{step or ''}\nundo" if self.is_undo else step


NO_CANCEL: Final = CancelCheck()


@dataclass(frozen=True, slots=True)
class _TaskFactory:
    """Lets undoing code's asyncio tasks undo too. They do not inherit the exception being handled."""

    previous: Any

    def __call__(self, loop: asyncio.AbstractEventLoop, coroutine: Any, /, **options: Any) -> Any:
        cancellation = _of_coroutine.get()
        if cancellation is None or not cancellation.is_requested:
            return self._create(loop, coroutine, options)
        with cancellation.check_for_caller().inherited():
            return self._create(loop, coroutine, options)

    def _create(self, loop: asyncio.AbstractEventLoop, coroutine: Any, options: dict[str, Any]) -> Any:
        if self.previous is None:
            return new_task(coroutine, loop=loop, **options)
        return self.previous(loop, coroutine, **options)


def _comes_from_cancel(error: BaseException | None) -> bool:
    """Whether `error` is a cancel, or was raised while one was being handled."""
    stops = (Cancelled, asyncio.CancelledError)
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        if isinstance(error, stops) or (isinstance(error, BaseExceptionGroup) and error.subgroup(stops)):
            return True
        if isinstance(error, TimeoutError) and isinstance(error.__context__, asyncio.CancelledError):
            error = error.__context__  # `asyncio.timeout` has raised this one, not Orbit.
        error = error.__context__
    return False
