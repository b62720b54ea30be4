"""Finds the steps whose exception a task has caught before it continued with other steps.

An exception is not recorded, so a later attempt runs that step again. If it then succeeds, the task takes the other
branch too: it charges the card after it has charged the wallet instead.
"""

from collections.abc import Sequence
from dataclasses import dataclass

_WARNING = (
    "Step {step!r} raised {exception}, and the task continued. Orbit does not record exceptions, so the step will run "
    "again after a wait, a retry or a replay. To keep this outcome, catch the exception inside the step's function and "
    "return a value."
)


@dataclass
class _Raised:
    error: Exception
    outer_step: str | None  # the step whose function called this one
    was_followed: bool = False  # by another step or a wait


class CaughtExceptions:
    """The steps of one attempt that have raised an exception."""

    def __init__(self) -> None:
        self._by_step: dict[str, _Raised] = {}

    def step_ended(self, name: str, error: Exception | None, *, outer_step: str | None) -> None:
        """The outcome of a step replaces those of the steps inside it."""
        for inner, raised in self._by_step.copy().items():
            if raised.outer_step == name:
                del self._by_step[inner]
        if error is not None:
            self._by_step[name] = _Raised(error, outer_step)

    def task_continues(self) -> None:
        """Called when a step or a wait begins."""
        for raised in self._by_step.copy().values():
            raised.was_followed = True

    def warnings(self, uncaught: Sequence[BaseException]) -> list[str]:
        """`uncaught` are the exceptions that end the attempt. A task may clean up before it re-raises one."""
        propagated = {id(one) for error in uncaught for one in (error, error.__cause__)}
        return [
            _WARNING.format(step=name, exception=type(raised.error).__name__)
            for name, raised in self._by_step.copy().items()
            if raised.was_followed and id(raised.error) not in propagated
        ]
