"""Answers `ctx.patched()`: whether a run reaches this point of its code for the first time.

A run has passed the point before if the last thing that its earlier attempts did is still ahead of this attempt.
"""

import re
from collections.abc import Collection
from datetime import datetime
from itertools import islice

from orbit_sdk.contract.limits import CALLS_PREFIX, SIGNAL_PREFIX
from orbit_sdk.worker.workflows import step_codec
from orbit_sdk.worker.workflows.call_records import CallRecords
from orbit_sdk.worker.workflows.caller import OfferedTask
from orbit_sdk.worker.workflows.journal import Journal

PATCH_PREFIX = "patched: "
_OF_STEP = re.compile(r"(?P<kind>exception|try) \d+ of step (?P<digest>[0-9a-f]{16})(?::released)?")
# These accompany another record, which says as much.
_ACCOMPANYING = re.compile(r"result of step \w{16}|part \d+ of gather \w{16}|child \w{16} of a branch")


class Patches:
    def __init__(self, task: OfferedTask, journal: Journal, calls: CallRecords) -> None:
        self._task = task
        self._journal = journal
        self._calls = calls
        self._earlier_count = len(journal.done)
        self._answers: dict[str, bool] = {}

    def answer(self, name: str, reached: Collection[str]) -> bool:
        """`reached` has the names of the records whose steps and waits this attempt has begun."""
        record_name = PATCH_PREFIX + name
        if record_name in self._journal.done:
            return self._journal.done[record_name] is True
        if name not in self._answers:
            self._journal.require_room(f"patched({name!r})", size=len("false"))
            self._answers[name] = not self._has_passed(reached)
            # Orbit stores records in order, so whatever depends on the answer is stored after it.
            self._journal.send(record_name, self._answers[name])
        return self._answers[name]

    def _has_passed(self, reached: Collection[str]) -> bool:
        earlier = list(islice(self._journal.done, self._earlier_count))
        # A wait for a signal may leave no record but the signal. One that precedes the last record shows nothing:
        # it came early, or its wait is inside a step that this attempt has skipped.
        has_unreached_signal = False
        for name in reversed(earlier):
            has_unreached_signal |= name.startswith(SIGNAL_PREFIX) and name not in reached
            is_reached = self._is_reached(name, reached)
            if is_reached is False:
                return True
            if is_reached:
                if self._has_just_ended(name):
                    return False
                break
        # A later signal may have come early too, but then the earlier code is the safe choice.
        has_run_before = self._task.attempt > 1 or self._task.first_task_id is not None
        return has_run_before and has_unreached_signal

    def _is_reached(self, name: str, reached: Collection[str]) -> bool | None:
        """Return None for a record that does not show how far the run had come."""
        if name.startswith((SIGNAL_PREFIX, PATCH_PREFIX)) or _ACCOMPANYING.fullmatch(name):
            return None
        if name.startswith(CALLS_PREFIX):
            return self._calls.is_reached(name.removeprefix(CALLS_PREFIX))
        of_step = _OF_STEP.fullmatch(name)
        if of_step is None:
            return name in reached
        if of_step["kind"] == "exception":
            return any(step_codec.digest([step]) == of_step["digest"] for step in reached)
        if self._task.first_task_id is not None:  # The name of a try depends on a task's ID, which a replay lacks.
            return None
        return any(step_codec.digest([self._task.task_id, step]) == of_step["digest"] for step in reached)

    def _has_just_ended(self, name: str) -> bool:
        """Whether the earlier attempts stopped at this record: a step that failed, a gather, or a sleep."""
        if name.endswith(":released") or name.startswith("try ") or self._journal.done.is_gather(name):
            return True
        if self._journal.wait_kind(name) != "SLEEP":
            return False
        until: datetime = self._journal.read(name, step_codec.decode_deadline)
        return until == self._task.available_at
