"""Collects the pages of an attempt's recorded steps, and keeps the result for the task's next attempt.

The worker names the attempt whose steps it has kept, and the server sends only what has changed since. The server alone
decides whether they are still valid, so nothing here needs to know of restores, replays or corrections.
"""

from collections import OrderedDict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from orbit_sdk.contract import server_frames as frames
from orbit_sdk.worker.workflows.records import Record

CACHE_BYTES_MAX: Final = 128 * 1024 * 1024
CACHE_SECONDS: Final = 900.0  # The task may have ended on another worker, of which this one is not told.
_RECORD_OVERHEAD_BYTES: Final = 300  # its name and its objects in memory


@dataclass(frozen=True, slots=True)
class StepsAtStart:
    """A task's records as they were when the attempt `attempt_id` started. They are never changed."""

    attempt_id: str
    records: Mapping[str, Record]
    size: int  # in memory


class StepPages:
    """Applies the pages of one attempt to the steps that were `kept`."""

    def __init__(self, kept: StepsAtStart | None) -> None:
        self._records = {} if kept is None else dict(kept.records)
        self._size = 0 if kept is None else kept.size
        self._is_in_order = True
        self.cursor: str | None = None  # of the next page

    def add(self, steps: Iterable[frames.RecordedStep], cursor: str | None) -> None:
        self.cursor = cursor
        records = self._records
        for step in steps:
            earlier = records.pop(step.name, None)
            if earlier is not None:
                self._size -= len(earlier.text) + _RECORD_OVERHEAD_BYTES
            if isinstance(step, frames.DoneStep):
                last_number = next(reversed(records.values())).number if records else 0
                # The copy lets go of the frame, into which `result` points.
                record = records[step.name] = Record(step.number or last_number + 1, bytes(step.result), step.wait)
                self._size += len(record.text) + _RECORD_OVERHEAD_BYTES
                self._is_in_order &= record.number >= last_number

    def result(self, attempt_id: str) -> StepsAtStart:
        records = self._records
        if not self._is_in_order:  # An old step has changed, such as one that was open.
            records = dict(sorted(records.items(), key=lambda item: item[1].number))
        return StepsAtStart(attempt_id, records, self._size)


class StepCache:
    """The steps of the tasks that have started here most recently, by task ID."""

    def __init__(self) -> None:
        self._entries: OrderedDict[str, tuple[StepsAtStart, float]] = OrderedDict()  # each with when it expires
        self.size = 0

    def get(self, task_id: str) -> StepsAtStart | None:
        entry = self._entries.get(task_id)
        return None if entry is None else entry[0]

    def put(self, task_id: str, steps: StepsAtStart, now: float) -> None:
        self.discard(task_id)
        self._entries[task_id] = steps, now + CACHE_SECONDS
        self.size += steps.size
        self.expire(now)

    def discard(self, task_id: str) -> None:
        entry = self._entries.pop(task_id, None)
        if entry is not None:
            self.size -= entry[0].size

    def expire(self, now: float) -> None:
        while self._entries:
            task_id, (_, expires_at) = next(iter(self._entries.items()))
            if now < expires_at and self.size <= CACHE_BYTES_MAX:
                return
            self.discard(task_id)
