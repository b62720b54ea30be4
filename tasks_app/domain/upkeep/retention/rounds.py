"""Runs retention for all kinds."""

import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Final

from tasks_app import ids
from tasks_app.domain.upkeep.retention.batches import Batch, run
from tasks_app.domain.upkeep.retention.kind import Kind, cutoff_of
from tasks_app.domain.upkeep.retention.pacing import (
    pause_seconds,
)
from tasks_app.domain.upkeep.retention.progress import LEASE_SECONDS, Lease, Progress
from tasks_app.domain.upkeep.retention.registry import kinds
from tasks_app.instants import US_PER_SECOND

# A round starts this much before the last one's cutoff, because a task ends later than the time in its id.
OVERLAP_US: Final = 600 * US_PER_SECOND


class Retention:
    """Runs retention one batch at a time, for a maintenance loop."""

    def __init__(self, sleep: Callable[[float], object] = time.sleep, *, lease_seconds: float = LEASE_SECONDS) -> None:
        self._sleep = sleep
        self._batches: Iterator[Batch] | None = None
        self._lease = Lease(lease_seconds)

    def step(self) -> bool:
        """Runs one batch and its pause. Returns False at the end of a round. A failure also ends the round."""
        batches = self._batches or self._round()
        self._batches = None
        batch = next(batches, None)
        if batch is None:
            return False
        self._batches = batches
        self._sleep(pause_seconds(batch.seconds))
        return True

    def _round(self) -> Iterator[Batch]:
        progress = self._lease.take()
        if progress is None:  # Another process runs retention.
            return
        if progress.is_revisit_due():  # A revisit starts over, to read the rows that had to stay.
            progress.begin_revisit()
        for kind in kinds():
            for batch in resume(kind, progress):
                yield batch
                if not self._lease.renew_if_due(progress):
                    return
        self._lease.renew(progress)


def resume(kind: Kind, progress: Progress, *, dry_run: bool = False) -> Iterator[Batch]:
    """Like `run`, but skips what `progress` says is done for a kind that `resumes` or `scans_table`, and updates it."""
    name = kind.name
    if kind.scans_table:
        if name not in progress.starts:  # The entry only marks the scan as done. The next revisit removes it.
            yield from run(kind, dry_run=dry_run)
            progress.starts[name] = kind.start_after
        return
    if not kind.resumes:
        yield from run(kind, dry_run=dry_run)
        return
    cutoff, final_until = cutoff_of(kind.days()), progress.final.get(name, kind.start_after)
    start = max(final_until, progress.starts.get(name, kind.start_after))
    is_final = start == final_until  # whether no row before the current position can ever expire
    for batch in run(replace(kind, start_after=start), cutoff=cutoff, dry_run=dry_run):
        is_final = is_final and batch.is_final
        if is_final:
            progress.final[name] = batch.after or ids.id_floor(max(0, cutoff))
        progress.starts[name] = batch.after or ids.id_floor(max(0, cutoff - OVERLAP_US))
        yield batch
