"""Decides which exceptions of steps are recorded, so that later attempts take the same branch.

An exception is recorded when the task continues with a step, a wait or a child. Later attempts get it instead of
running the step. If it ends the attempt after all, as after a cleanup step, a second record releases it, and a retry
runs the step again.
"""

import re
import threading
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any

from orbit_sdk.worker.workflows import step_codec
from orbit_sdk.worker.workflows.branches import current_task, sibling_tasks
from orbit_sdk.worker.workflows.exception_records import is_faithful, rebuilt, record_of


@dataclass(eq=False)
class _Raised:
    step: str
    record_name: str
    error: Exception
    outer_step: str | None  # the step whose function called this one
    siblings: Collection[object] = field(default_factory=sibling_tasks)  # They continue without having seen it.
    is_recorded: bool = False
    commit: Future[None] | None = None  # if this attempt recorded it
    may_diverge: bool = False  # It was rebuilt in part, and the task has not continued after it yet.
    led_to_other_work: bool = False  # other than sleeping and trying the step again
    led_to_sleep: bool = False  # before any other work


class CaughtExceptions:
    """The exceptions of one attempt's steps. `done` has the task's records by name, and `write` adds one."""

    def __init__(self, done: Mapping[str, Any], write: Callable[[str, object], Future[None]]) -> None:
        self._done = done
        self._write = write
        self._raised: list[_Raised] = []
        self._numbers: Counter[str] = Counter()  # of the latest exception, by step
        self._failures_in_a_row: list[_Raised] = []
        self._lock = threading.Lock()

    def recorded(self, step: str, *, outer_step: str | None, in_branch: Callable[[], bool]) -> Exception | None:
        """The exception that this call of the step raised in an earlier attempt, if any."""
        with self._lock:
            while (name := self._next_name(step)) in self._done:
                self._numbers[step] += 1
                if step_codec.release_name(name) not in self._done:
                    record = step_codec.decode_exception(self._done[name])
                    error = rebuilt(record)
                    # That of a branch may have been recorded only because another branch continued.
                    may_diverge = not is_faithful(error, record) and not in_branch()
                    self._add(_Raised(step, name, error, outer_step, is_recorded=True, may_diverge=may_diverge))
                    return error
        return None

    def step_ended(self, step: str, error: Exception | None, *, outer_step: str | None) -> None:
        """The outcome of a step replaces those of the steps inside it."""
        with self._lock:
            self._raised = [one for one in self._raised if one.outer_step != step]
            if error is None:
                self._failures_in_a_row.clear()
            else:
                self._add(_Raised(step, self._next_name(step), error, outer_step))
                self._numbers[step] += 1

    def task_continues(self, step: str | None = None, *, is_sleep: bool = False) -> list[Future[None]]:
        """Record the exceptions so far. The caller waits for the returned commits before it does anything else."""
        with self._lock:
            seen = [one for one in self._raised if not one.siblings or current_task() not in one.siblings]
            for one in seen:
                one.may_diverge = False
                one.led_to_other_work |= not is_sleep and step != one.step
                one.led_to_sleep |= is_sleep and not one.led_to_other_work
                if not one.is_recorded:
                    one.commit = self._write(
                        one.record_name, step_codec.encode_exception(one.step, record_of(one.error))
                    )
                    one.is_recorded = True
            return [one.commit for one in seen if one.commit and (not one.commit.done() or one.commit.exception())]

    @property
    def errors(self) -> list[Exception]:
        return [one.error for one in (*self._raised, *self._failures_in_a_row)]

    @property
    def diverged_step(self) -> str | None:
        """In a failed attempt, a step whose rebuilt exception the task did not handle as it handled the original."""
        return next((one.step for one in self._raised if one.may_diverge), None)

    def release(self, error: BaseException, *, outer_step: str | None = None) -> list[Future[None]]:
        """Let the steps run again that caused `error`, which ends the attempt or `outer_step`. Returns the commits."""
        with self._lock:
            own = [one for one in self._raised if one.outer_step == outer_step and not one.may_diverge]
            causes, handled = _chain(error, "__cause__"), _chain(error, "__context__")
            # A loop has used up its tries. If its last try succeeded, the task failed for another reason.
            gave_up = _retried_steps(self._failures_in_a_row)
            released = [
                one
                for one in own
                if id(one.error) in causes
                or (not one.led_to_other_work and (one.step in gave_up or id(one.error) in handled))
            ]
            self._raised = [one for one in self._raised if one not in released]
            return [self._write(step_codec.release_name(one.record_name), None) for one in released if one.is_recorded]

    def _add(self, raised: _Raised) -> None:
        self._raised.append(raised)
        self._failures_in_a_row.append(raised)

    def _next_name(self, step: str) -> str:
        return step_codec.exception_name(step, self._numbers[step] + 1)


def _retried_steps(failures: list[_Raised]) -> set[str]:
    """The steps that repeated an earlier one of `failures`: under its name, or renumbered after a sleep."""
    retried = {step for step, count in Counter(one.step for one in failures).items() if count > 1}
    slept_after: set[str] = set()
    for one in failures:
        unnumbered = re.sub(r"\d+", "", one.step)
        if unnumbered in slept_after:
            retried.add(one.step)
        if one.led_to_sleep:
            slept_after.add(unnumbered)
    return retried


def _chain(error: BaseException, link: str) -> set[int]:
    """The ids of `error`, of the exceptions that the attribute `link` leads to, and of the members of groups."""
    found: set[int] = set()
    unvisited: list[BaseException | None] = [error]
    while unvisited:
        if (one := unvisited.pop()) is not None and id(one) not in found:
            found.add(id(one))
            unvisited += [getattr(one, link), *(one.exceptions if isinstance(one, BaseExceptionGroup) else ())]
    return found
