"""Records the exceptions of steps, so that later attempts take the same path through the task's code.

Suppose that the step "charge" raises, and the task catches that and runs "cancel order". If a later attempt ran
"charge" again, the customer might pay for a canceled order. An exception is recorded only when the task continues,
which shows that it was caught. If the task fails with it after all, it is released. Later attempts get a *copy* of a
recorded exception, which may lack some of its data.

A nested step's `outer_step` is the step whose function called it.
"""

import re
import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import Future
from dataclasses import dataclass, field
from itertools import chain
from typing import Any

from orbit_sdk.contract import record_names
from orbit_sdk.worker.workflows import step_codec
from orbit_sdk.worker.workflows.branches import current_task, sibling_tasks
from orbit_sdk.worker.workflows.exception_records import Copies, is_faithful, record_of


@dataclass(eq=False)
class _StepException:
    step: str
    record_name: str
    error: Exception
    outer_step: str | None
    # The other branches that run the same function. They never see this exception, so it does not count as caught when
    # they continue.
    siblings: Collection[object] = field(default_factory=sibling_tasks)
    is_recorded: bool = False
    commit: Future[None] | None = None  # None unless this attempt wrote the record.
    may_diverge: bool = False  # The copy lacks data, and the task has not continued after it yet.
    led_to_other_work: bool = False  # The task has since done something other than sleep or try the step again.
    led_to_sleep: bool = False  # The task has since slept, before any other work.
    is_forgotten: bool = False  # It was released, or its outer step has ended.

    def is_settled(self) -> bool:
        return self.is_recorded and not self.may_diverge and not self.is_commit_outstanding()

    def is_commit_outstanding(self) -> bool:
        if self.commit is None:
            return False
        return not self.commit.done() or self.commit.exception() is not None


class CaughtExceptions:
    def __init__(self, done: Mapping[str, Any], write: Callable[[str, object], Future[None]]) -> None:
        self._done = done
        self._write = write
        # An operation visits only the exceptions that it changes, or its cost would grow with the workflow's length.
        self._by_outer_step: dict[str | None, list[_StepException]] = defaultdict(list)
        self._by_error_id: dict[int, list[_StepException]] = defaultdict(list)
        self._unsettled: list[_StepException] = []  # They may diverge, or their records are not committed yet.
        self._before_sleep: list[_StepException] = []
        self._before_other_work: dict[str, list[_StepException]] = defaultdict(list)  # by step
        self._numbers: Counter[str] = Counter()  # how many exceptions of each step this attempt has passed
        self._failures_in_a_row: list[_StepException] = []  # since a step last succeeded
        self._copies = Copies()
        self._lock = threading.Lock()

    def recorded(self, step: str, *, outer_step: str | None, in_branch: Callable[[], bool]) -> Exception | None:
        """Consume and return the step's next recorded exception that was not released, if any."""
        with self._lock:
            while (name := self._next_name(step)) in self._done:
                self._numbers[step] += 1
                is_released = record_names.release_name(name) in self._done
                if is_released:
                    continue
                record = step_codec.decode_exception(self._done[name])
                error = self._copies.rebuilt(record, step)
                has_lost_data = not is_faithful(error, record)
                # A branch's exception may have been recorded only because another branch continued, and never handled.
                may_diverge = has_lost_data and not in_branch()
                self._add(_StepException(step, name, error, outer_step, is_recorded=True, may_diverge=may_diverge))
                return error
        return None

    def step_ended(self, step: str, error: Exception | None, *, outer_step: str | None) -> None:
        # The exceptions of inner steps are forgotten, because the task's code sees only this step's outcome.
        with self._lock:
            self._forget(self._by_outer_step.pop(step, []))
            if error is None:
                self._failures_in_a_row.clear()
            else:
                self._add(_StepException(step, self._next_name(step), error, outer_step))
                self._numbers[step] += 1

    def task_continues(self, step: str | None = None, *, is_sleep: bool = False) -> list[Future[None]]:
        """Record the exceptions that the task has caught, because it now begins an operation.

        `step` is the operation's name if it is a step. The caller must first wait for the returned commits.
        """
        branch = current_task()
        with self._lock:
            if is_sleep:
                for raised in _take_visible(self._before_sleep, branch):
                    raised.led_to_sleep = not raised.led_to_other_work
            else:
                for failed_step in self._before_other_work.keys() - {step}:
                    for raised in _take_visible(self._before_other_work[failed_step], branch):
                        raised.led_to_other_work = True
                    if not self._before_other_work[failed_step]:
                        del self._before_other_work[failed_step]
            return self._record(branch)

    def task_calls(self, branch: object) -> list[Future[None]]:
        """Like `task_continues`, for a call of another task. That may be only an alert, so it is no other work."""
        with self._lock:
            return self._record(branch)

    def _record(self, branch: object) -> list[Future[None]]:
        caught = [raised for raised in self._unsettled if branch not in raised.siblings]
        for raised in caught:
            raised.may_diverge = False
            if not raised.is_recorded:
                record = step_codec.encode_exception(raised.step, record_of(raised.error))
                raised.commit = self._write(raised.record_name, record)
                raised.is_recorded = True
        self._unsettled = [raised for raised in self._unsettled if not raised.is_settled()]
        return [raised.commit for raised in caught if raised.commit and raised.is_commit_outstanding()]

    def records_behind(self, error: BaseException | None) -> list[str]:
        """Return the names of the records of the steps' exceptions that are `error`, or have led to it."""
        if error is None:
            return []
        error_ids = ids_behind(error)
        with self._lock:
            behind = (raised for error_id in error_ids for raised in self._by_error_id.get(error_id, ()))
            return sorted(raised.record_name for raised in behind)

    def has_outdated_copy(self) -> bool:
        """Whether the class of a copy was created only after the copy, so that an `except` clause has missed it."""
        return self._copies.has_outdated()

    def take_errors(self) -> list[Exception]:
        """Forget all exceptions after the attempt, and return them, so that their frames can be freed."""
        with self._lock:
            errors = [raised.error for raised in chain(*self._by_outer_step.values(), self._failures_in_a_row)]
            for index in (self._by_outer_step, self._by_error_id, self._before_other_work):
                index.clear()
            self._unsettled, self._before_sleep, self._failures_in_a_row = [], [], []
            return errors

    @property
    def diverged_step(self) -> str | None:
        """The step on whose incomplete copy of an exception the task has failed. Read it only after a failure."""
        for raised in self._unsettled:
            if raised.may_diverge:
                return raised.step
        return None

    def release(self, error: BaseException, *, outer_step: str | None = None) -> list[Future[None]]:
        """Release the exceptions that led to `error`, which ends `outer_step` or the attempt, and return the commits.

        The causes of `error` are released. So are the exceptions that were being handled when it was raised, and those
        of a retry loop that gave up, but only if the task has since done no other work, which may rely on the failure.
        A copy that `may_diverge` stays, because its missing data may have caused `error`.
        """
        with self._lock:
            candidates = self._by_outer_step.get(outer_step)
            if not candidates:
                return []
            cause_ids = _chain(error, "__cause__")
            handled_ids = _chain(error, "__context__")
            # No step has succeeded since these were retried, so their loops have given up.
            abandoned_steps = _retried_steps(self._failures_in_a_row, cause_ids)

            def led_to_error(raised: _StepException) -> bool:
                if id(raised.error) in cause_ids:
                    return True
                if raised.led_to_other_work:
                    return False
                return raised.step in abandoned_steps or id(raised.error) in handled_ids

            released = [raised for raised in candidates if not raised.may_diverge and led_to_error(raised)]
            self._forget(released)
            self._by_outer_step[outer_step] = [raised for raised in candidates if not raised.is_forgotten]

            commits = []
            for raised in released:
                if raised.is_recorded:
                    commits.append(self._write(record_names.release_name(raised.record_name), None))
            return commits

    def _add(self, raised: _StepException) -> None:
        self._by_outer_step[raised.outer_step].append(raised)
        self._by_error_id[id(raised.error)].append(raised)
        self._unsettled.append(raised)
        self._before_sleep.append(raised)
        self._before_other_work[raised.step].append(raised)
        self._failures_in_a_row.append(raised)

    def _forget(self, forgotten: list[_StepException]) -> None:
        for raised in forgotten:
            raised.is_forgotten = True
            self._by_error_id[id(raised.error)].remove(raised)
        if forgotten:
            self._unsettled = [raised for raised in self._unsettled if not raised.is_forgotten]

    def _next_name(self, step: str) -> str:
        return record_names.exception_name(step, self._numbers[step] + 1)


def _take_visible(waiting: list[_StepException], branch: object) -> list[_StepException]:
    """Remove and return the exceptions that `branch` may have seen. Forgotten ones are only removed."""
    visible = [raised for raised in waiting if not raised.is_forgotten and branch not in raised.siblings]
    waiting[:] = [raised for raised in waiting if not raised.is_forgotten and branch in raised.siblings]
    return visible


def _retried_steps(failures: list[_StepException], fatal_ids: set[int]) -> set[str]:
    """Return the steps that the task's own loop has retried.

    A retry repeats the name, or after a sleep changes only its digits, as in "fetch 1" and "fetch 2". Other failures in
    a row are separate work, which must not run again. So is a step of another name that cleans up after a fatal error.
    """
    failures_by_step = Counter(failure.step for failure in failures)
    retried = {step for step, count in failures_by_step.items() if count > 1}
    slept_after: set[str] = set()
    for failure in failures:
        unnumbered = re.sub(r"\d+", "", failure.step)
        is_cleanup = id(failure.error.__context__) in fatal_ids
        if unnumbered in slept_after and not is_cleanup:
            retried.add(failure.step)
        if failure.led_to_sleep:
            slept_after.add(unnumbered)
    return retried


def ids_behind(error: BaseException) -> set[int]:
    """Return the IDs of `error`, of its causes, and of the exceptions that were being handled when it was raised."""
    return _chain(error, "__cause__") | _chain(error, "__context__")


def _chain(error: BaseException, link: str) -> set[int]:
    error_ids: set[int] = set()
    unvisited: list[BaseException | None] = [error]
    while unvisited:
        current = unvisited.pop()
        if current is None or id(current) in error_ids:
            continue
        error_ids.add(id(current))
        unvisited.append(getattr(current, link))
        if isinstance(current, BaseExceptionGroup):
            unvisited += current.exceptions
    return error_ids
