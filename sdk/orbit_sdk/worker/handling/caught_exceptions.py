"""Warns when a task catches the exception of a step and then continues with other steps.

An exception is not recorded, so a later attempt runs that step again. If it then succeeds, the task takes the other
branch too: it charges the card after it has charged the wallet instead.
"""

import asyncio
import threading
from collections.abc import Callable


class CaughtExceptions:
    """The steps of one attempt that have raised an exception. Concurrent threads and coroutines are kept apart."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._by_branch: dict[object, tuple[str, str]] = {}  # the step's name and the exception's

    def step_raised(self, name: str, error: Exception) -> None:
        self._by_branch[_branch()] = (name, type(error).__name__)

    def step_returned(self) -> None:
        """Forget an exception of a nested step. The outer step is recorded, so neither runs again."""
        self._by_branch.pop(_branch(), None)

    def task_continues(self) -> None:
        """Called when a step or a wait begins."""
        if (raised := self._by_branch.pop(_branch(), None)) is not None:
            step, exception = raised
            self._warn(
                f"Step {step!r} raised {exception}, and the task continued. Orbit does not record exceptions, so the "
                "step will run again after a wait, a retry or a replay. To keep this outcome, catch the exception "
                "inside the step's function and return a value."
            )


def _branch() -> object:
    try:
        return asyncio.current_task()
    except RuntimeError:  # No event loop is running in this thread.
        return threading.current_thread()
