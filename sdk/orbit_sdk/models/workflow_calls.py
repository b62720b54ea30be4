"""Derives the idempotency keys of the calls that a workflow makes with `enqueue()` or `delay()`.

A workflow runs from its first line in every attempt, so it repeats such calls. Each gets the same key every time, and
so returns its first result. A call is identified by its number in a *series* of like calls.

- In the workflow's own code, a series is all calls of one function, whatever their arguments.
- In a step or a *branch* (a thread or asyncio task that the workflow starts), the arguments must be equal too. A step
  that runs again may find other work left to do, and the order of branches depends on timing.
- Calls that handle an exception or a cancel are counted apart, because only some attempts make them.
"""

import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import NamedTuple

from orbit_sdk.contract.idempotency_keys import workflow_key
from orbit_sdk.models import attempt_scope


class Workflow(NamedTuple):
    """The running workflow. Its functions answer for the thread or coroutine that calls them."""

    first_task_id: str  # the same in each replay that does not start over
    origin: str | None  # `<digest>:<seconds>`, which identifies the task's work even across a restore
    is_in_branch: Callable[[], bool]
    is_undoing: Callable[[], bool]


class _Position(NamedTuple):
    """The circumstances of a call, which decide its series."""

    is_in_branch: bool
    is_undoing: bool  # It has noticed that the task was canceled.
    handled: str | None  # the class of the exception that it is handling


class _Calls:
    """Counts the calls of one run of a workflow's function."""

    def __init__(self, workflow: Workflow) -> None:
        self._workflow = workflow
        # The origin is an ID of the task that only workers learn. With it as a salt, nobody can use a key to test
        # guesses of secret arguments.
        self._salt, _, _seconds = (workflow.origin or "").partition(":")
        self._outer_exception = sys.exception()  # A test may run the workflow while it handles one.
        self._counts: Counter[str] = Counter()
        self._lock = threading.Lock()

    def position(self) -> _Position:
        error = sys.exception()
        is_handling = isinstance(error, Exception) and error is not self._outer_exception
        handled = type(error).__name__ if is_handling else None
        return _Position(self._workflow.is_in_branch(), self._workflow.is_undoing(), handled)

    def next_key(self, series: str) -> str:
        task_id = self._workflow.first_task_id
        first_key = workflow_key(task_id, series)  # The count is kept under this digest, because `series` can be long.
        with self._lock:
            self._counts[first_key] += 1
            occurrence = self._counts[first_key]
        return workflow_key(task_id, f"{self._salt} {first_key} {occurrence}")


class _Caller(NamedTuple):
    calls: _Calls
    step: str | None = None
    position: _Position | None = None  # that of the coroutine for which this thread makes a call


def next_key(task_name: str, arguments: object) -> str | None:
    """Return the key for a call that has none, or None outside a workflow. `arguments` are compared by their repr."""
    caller = _current()
    if caller is None:
        return None
    position = caller.position or caller.calls.position()
    has_fixed_order = caller.step is None and not position.is_in_branch
    series = (task_name, caller.step, position.is_undoing, position.handled, None if has_fixed_order else arguments)
    return caller.calls.next_key(ascii(series))


def is_in_workflow() -> bool:
    return _current() is not None


def keyed(workflow: Workflow) -> AbstractContextManager[None]:
    return _as(_Caller(_Calls(workflow)))


def unkeyed() -> AbstractContextManager[None]:
    """Return the context for code that is no part of the running workflow, such as middleware."""
    return nullcontext() if _current() is None else _as(None)


def in_step(name: str) -> AbstractContextManager[None]:
    caller = _current()
    return nullcontext() if caller is None else _as(_Caller(caller.calls, step=name))


@contextmanager
def from_coroutine() -> Iterator[None]:
    """Attribute to the running coroutine the call that the block makes in another thread."""
    caller = _current()
    with nullcontext() if caller is None else _as(caller._replace(position=caller.calls.position())):
        yield


def _current() -> _Caller | None:
    caller: _Caller | None = attempt_scope.current().workflow_caller
    return caller


def _as(caller: _Caller | None) -> AbstractContextManager[None]:
    return attempt_scope.entered(attempt_scope.current()._replace(workflow_caller=caller))
