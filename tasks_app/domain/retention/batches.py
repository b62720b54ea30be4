"""Deletes the expired rows of one kind in batches that hold their locks only briefly, and finds overdue ones.


Batches are timed with a `WorkClock`, which leaves out network round trips. A smaller batch needs just as many of them,
so a distant database would otherwise shrink the batches for no gain.
"""

import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from django.db import connection

from tasks_app.databases import crash_points
from tasks_app.databases.backend import backend_of
from tasks_app.databases.transactions import Tx, reading, run_transaction
from tasks_app.domain.retention import pacing
from tasks_app.domain.retention.kind import Found, Kind, cutoff_of
from tasks_app.domain.retention.pacing import READ_ROWS_MIN, ROWS_MAX, WorkClock
from tasks_app.observability import telemetry

# One small read usually decides. But the oldest rows may belong to tasks that are due years later, so larger reads
# follow, up to a limit.
READ_SIZES: Final = (READ_ROWS_MIN, *[ROWS_MAX] * 10)


@dataclass(frozen=True, slots=True)
class Batch:
    rows: int  # deleted, or in a dry run found
    seconds: float  # of work, including the read and the commit
    locked_seconds: float
    continue_after: Any  # an ID, or None after the last batch
    needs_revisit: bool

    @property
    def is_last(self) -> bool:
        return self.continue_after is None


def run(kind: Kind, *, cutoff: int | None = None, dry_run: bool = False) -> Iterator[Batch]:
    """Each yielded batch is committed, so the caller may stop at any time."""
    if cutoff is None:
        cutoff = cutoff_of(kind.days())
    runner = _BatchRunner(kind, cutoff, dry_run=dry_run)
    after = kind.start_after
    while after is not None:
        batch = runner.run_batch(after)
        yield batch
        after = batch.continue_after


@dataclass(frozen=True, slots=True)
class _Deletion:
    tried_rows: int  # fewer than had expired, if the time ran out
    deleted_rows: int  # fewer than were tried, if some were locked, for example
    work_seconds: float = 0.0
    locked_seconds: float = 0.0


class _BatchRunner:
    def __init__(self, kind: Kind, cutoff: int, *, dry_run: bool) -> None:
        self._kind = kind
        self._cutoff = cutoff
        self._dry_run = dry_run
        self._read_rows = pacing.FIRST_READ_ROWS
        self._first_chunk_rows = pacing.CHUNK_ROWS_MIN

    def run_batch(self, after: Any) -> Batch:
        clock = WorkClock()
        found = self._find(after, clock)
        expired_rows = len(found.expired_ids)
        if self._will_delete(found):
            deletion = self._delete(found.expired_ids, clock)
            seconds_for_all_expired = deletion.work_seconds * expired_rows / deletion.tried_rows
        else:
            deletion = _Deletion(tried_rows=expired_rows, deleted_rows=expired_rows)
            seconds_for_all_expired = 0.0

        continue_after = found.continue_after
        if deletion.tried_rows < expired_rows:  # The time ran out, so the next batch must find the rest again.
            continue_after = found.expired_ids[deletion.tried_rows - 1]
        if self._kind.save_position and continue_after is not None and not self._dry_run:
            self._kind.save_position(continue_after)

        self._read_rows = pacing.rows_of_next_read(self._read_rows, took=seconds_for_all_expired)
        needs_revisit = found.needs_revisit or deletion.deleted_rows != deletion.tried_rows
        return Batch(deletion.deleted_rows, clock.seconds(), deletion.locked_seconds, continue_after, needs_revisit)

    def _find(self, after: Any, clock: WorkClock) -> Found:
        with reading() as tx, clock.counting(tx):
            found = self._kind.find(tx, after, self._cutoff, self._read_rows)
            if self._will_delete(found):
                clock.calibrate(tx)  # Measures a round trip, before any row is locked.
        return found

    def _will_delete(self, found: Found) -> bool:
        return bool(found.expired_ids) and not self._dry_run

    def _delete(self, row_ids: Sequence[Any], clock: WorkClock) -> _Deletion:
        deletion = run_transaction(partial(self._delete_in_chunks, row_ids, clock))
        # On SQLite, all other writes wait for a batch, which can be unpredictably slow. So the first chunk stays small.
        if not backend_of(connection).dialect.has_single_writer:
            self._first_chunk_rows = pacing.rows_of_first_chunk(deletion.tried_rows, took=deletion.work_seconds)
        telemetry.PRUNED.labels(kind=self._kind.name).inc(deletion.deleted_rows)
        crash_points.point("retention.committed")
        return deletion

    def _delete_in_chunks(self, row_ids: Sequence[Any], clock: WorkClock, tx: Tx) -> _Deletion:
        locked_at = time.monotonic()
        began_at = chunk_began_at = clock.seconds()
        chunk_rows = self._first_chunk_rows
        tried_rows = deleted_rows = 0
        while True:
            chunk = row_ids[tried_rows : tried_rows + chunk_rows]
            with clock.counting(tx):
                deleted_rows += self._kind.delete(tx, chunk, self._cutoff)
            tried_rows += len(chunk)

            chunk_ended_at = max(chunk_began_at, clock.seconds())  # The clock is an estimate, and can go back a little.
            work_seconds = chunk_ended_at - began_at
            seconds_left = pacing.LATEST_CHUNK_START_SECONDS - work_seconds
            chunk_rows = pacing.rows_of_next_chunk(len(chunk), took=chunk_ended_at - chunk_began_at, left=seconds_left)
            # A chunk of less than half the last one's size is not worth its round trips.
            has_time_for_more = seconds_left > 0 and 2 * chunk_rows >= len(chunk)
            if tried_rows == len(row_ids) or not has_time_for_more:
                return _Deletion(tried_rows, deleted_rows, work_seconds, locked_seconds=time.monotonic() - locked_at)
            chunk_began_at = chunk_ended_at


def is_behind(kind: Kind) -> bool:
    """Whether one of the oldest rows could have been deleted a day ago."""
    yesterdays_cutoff = cutoff_of(kind.days() + 1)
    find = kind.find_overdue or kind.find
    after = kind.start_after
    for size in READ_SIZES:
        with reading() as tx:
            found = find(tx, after, yesterdays_cutoff, size)
        if found.expired_ids:
            return True
        if found.continue_after is None:
            break
        after = found.continue_after
    return False
