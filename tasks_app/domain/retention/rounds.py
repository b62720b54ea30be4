"""Runs retention in rounds, and keeps each kind's positions in `progress.py` up to date."""

import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Final

from tasks_app import ids
from tasks_app.domain.retention.batches import Batch, run
from tasks_app.domain.retention.kind import Kind, Scan, cutoff_of
from tasks_app.domain.retention.pacing import pause_seconds
from tasks_app.domain.retention.progress import LEASE_SECONDS, Lease, Progress
from tasks_app.domain.retention.registry import kinds
from tasks_app.instants import US_PER_SECOND

# A round starts this much before the last one's cutoff, so that a task that was running then need not await a revisit.
OVERLAP_US: Final = 600 * US_PER_SECOND


class Retention:
    def __init__(self, sleep: Callable[[float], object] = time.sleep, *, lease_seconds: float = LEASE_SECONDS) -> None:
        self._sleep = sleep
        self._current_round: Iterator[Batch] | None = None
        self._lease = Lease(lease_seconds)

    def step(self) -> bool:
        batches = self._current_round or self._new_round()
        self._current_round = None  # If the batch raises, the next step begins a new round.
        batch = next(batches, None)
        if batch is None:
            return False
        self._current_round = batches
        self._sleep(pause_seconds(batch.seconds))
        return True

    def _new_round(self) -> Iterator[Batch]:
        progress = self._lease.take()
        if progress is None:
            return
        if progress.is_revisit_due():
            progress.begin_revisit()
        for kind in kinds():
            for batch in resume(kind, progress):
                yield batch
                if not self._lease.renew_if_due(progress):
                    return
        self._lease.renew(progress)


def resume(kind: Kind, progress: Progress, *, dry_run: bool = False) -> Iterator[Batch]:
    match kind.scan:
        case Scan.FROM_START:
            yield from run(kind, dry_run=dry_run)
        case Scan.FROM_LAST_ROUND:
            yield from _continue_last_round(kind, progress, dry_run=dry_run)
        case Scan.ONCE_PER_REVISIT:
            if not progress.was_scanned(kind.name):
                yield from run(kind, dry_run=dry_run)
                progress.mark_scanned(kind.name)


def _continue_last_round(kind: Kind, progress: Progress, *, dry_run: bool) -> Iterator[Batch]:
    """Runs the kind from where the last round ended, and advances both of its positions in `progress`.

    `revisit_after` must stop before the first *waiting* row, which had to stay but may expire later.
    """
    cutoff = cutoff_of(kind.days())
    revisit_after = progress.revisit_after.get(kind.name, kind.start_after)
    start_after = max(revisit_after, progress.continue_after.get(kind.name, kind.start_after))
    # If this round starts beyond `revisit_after`, there may be waiting rows between the two.
    has_passed_waiting_rows = start_after != revisit_after
    for batch in run(replace(kind, start_after=start_after), cutoff=cutoff, dry_run=dry_run):
        has_passed_waiting_rows = has_passed_waiting_rows or batch.needs_revisit
        if not has_passed_waiting_rows:
            progress.revisit_after[kind.name] = batch.continue_after or _first_id_at(cutoff)
        progress.continue_after[kind.name] = batch.continue_after or _first_id_at(cutoff - OVERLAP_US)
        yield batch


def _first_id_at(at_us: int) -> str:
    return ids.id_floor(max(0, at_us))
