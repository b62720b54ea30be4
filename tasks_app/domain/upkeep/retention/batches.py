"""Deletes the expired rows of one kind."""

import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from tasks_app.databases import crash_points
from tasks_app.databases.transactions import Tx, reading, run_transaction
from tasks_app.databases.work_clock import WorkClock
from tasks_app.domain.upkeep.retention import (
    pacing,
)
from tasks_app.domain.upkeep.retention.kind import Found, Kind, cutoff_of
from tasks_app.domain.upkeep.retention.pacing import (
    CHUNK_ROWS_MIN,
    _rows_within_target,
    rows_of_next_chunk,
)
from tasks_app.observability import telemetry


@dataclass(frozen=True, slots=True)
class Batch:
    rows: int  # deleted, or in a dry run found
    seconds: float  # of work, including the read and the commit
    locked_seconds: float
    after: Any  # the key to continue after
    is_final: bool  # It left no row that can expire later.

    @property
    def is_last(self) -> bool:
        return self.after is None


@dataclass(frozen=True, slots=True)
class _Deleted:
    rows: int = 0
    keys_done: int = 0  # how many keys were tried before the time ran out
    work_seconds: float = 0.0
    locked_seconds: float = 0.0


def run(kind: Kind, *, cutoff: int | None = None, dry_run: bool = False) -> Iterator[Batch]:
    """Yields each batch of a kind once it is committed. The caller pauses between them, and may stop at any time."""
    if cutoff is None:
        cutoff = cutoff_of(kind.days())
    size, first_rows, after = pacing.FIRST_READ_ROWS, CHUNK_ROWS_MIN, kind.start_after
    while after is not None:
        clock = WorkClock()  # It leaves out the round trips of the statements that it is `counting`.
        with reading() as tx, clock.counting(tx):
            expired, after, is_final = Found(*kind.find(tx, after, cutoff, size))
            if expired and not dry_run:
                clock.calibrate(tx)  # Measures how long a round trip takes.
        deleted, seconds_for_all = _Deleted(len(expired)), 0.0
        if expired and not dry_run:
            deleted = run_transaction(partial(_delete_within_time_limit, kind, expired, cutoff, first_rows, clock))
            if deleted.keys_done < len(expired):
                after = expired[deleted.keys_done - 1]  # the next batch finds the rest again
            is_final = is_final and deleted.rows == deleted.keys_done  # Fewer rows mean that some were skipped.
            if not tx.dialect.has_single_writer:
                first_rows = _rows_within_target(deleted.keys_done, took=deleted.work_seconds, at_least=CHUNK_ROWS_MIN)
            seconds_for_all = deleted.work_seconds * len(expired) / deleted.keys_done
            telemetry.PRUNED.labels(kind=kind.name).inc(deleted.rows)
            crash_points.point("retention.committed")
        if kind.save_position and after is not None and not dry_run:
            kind.save_position(after)
        size = pacing.rows_of_next_read(size, took=seconds_for_all)
        yield Batch(deleted.rows, clock.seconds(), deleted.locked_seconds, after, is_final)


def _delete_within_time_limit(
    kind: Kind, keys: Sequence[Any], cutoff: int, size: int, clock: WorkClock, tx: Tx
) -> _Deleted:
    """Deletes `size` rows, and then more for as long as `LATEST_CHUNK_START_SECONDS` leaves time for them."""
    locked_at = time.monotonic()
    began = at = clock.seconds()
    rows = done = 0
    while True:
        chunk = keys[done : done + size]
        with clock.counting(tx):
            rows += kind.delete(tx, chunk, cutoff)
        done += len(chunk)
        ended = max(at, clock.seconds())
        left = pacing.LATEST_CHUNK_START_SECONDS - (ended - began)
        size = rows_of_next_chunk(len(chunk), took=ended - at, left=left)
        is_worth_round_trips = 2 * size >= len(chunk)  # The next chunk must be at least half as large as this one.
        if done == len(keys) or left <= 0 or not is_worth_round_trips:
            return _Deleted(rows, done, ended - began, time.monotonic() - locked_at)
        at = ended
