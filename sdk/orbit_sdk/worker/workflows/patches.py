"""Answers `ctx.patched()`: whether a run reaches this point of its code for the first time.

A run has passed the point before if the last thing that its earlier attempts did is still ahead of this attempt.
"""

from collections.abc import Collection
from datetime import datetime
from itertools import islice

from orbit_sdk.contract.limits import CALLS_PREFIX, SIGNAL_PREFIX
from orbit_sdk.contract.record_names import RecordKind, digest, kind_of, step_digest_in
from orbit_sdk.worker.workflows import step_codec
from orbit_sdk.worker.workflows.call_records import CallRecords
from orbit_sdk.worker.workflows.caller import OfferedTask
from orbit_sdk.worker.workflows.journal import Journal

PATCH_PREFIX = "patched: "
# These accompany another record, which says as much.
_ACCOMPANYING = (RecordKind.RESULT_MARKER, RecordKind.GATHER_PART, RecordKind.BRANCH_CHILD)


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
        kind = kind_of(name)
        if name.startswith(PATCH_PREFIX) or kind is RecordKind.SIGNAL or kind in _ACCOMPANYING:
            return None
        if kind is RecordKind.CALLS:
            return self._calls.is_reached(name.removeprefix(CALLS_PREFIX))
        if kind in (RecordKind.EXCEPTION, RecordKind.RELEASE):
            return step_digest_in(name) in (digest([step]) for step in reached)
        if kind is not RecordKind.FAILED_TRY:
            return name in reached
        if self._task.first_task_id is not None:  # The name of a try depends on a task's ID, which a replay lacks.
            return None
        return step_digest_in(name) in (digest([self._task.task_id, step]) for step in reached)

    def _has_just_ended(self, name: str) -> bool:
        """Whether the earlier attempts stopped at this record: a step that failed, a gather, or a sleep."""
        if kind_of(name) in (RecordKind.RELEASE, RecordKind.FAILED_TRY) or self._journal.done.is_gather(name):
            return True
        if self._journal.wait_kind(name) != "SLEEP":
            return False
        until: datetime = self._journal.read(name, step_codec.decode_deadline)
        return until == self._task.available_at
