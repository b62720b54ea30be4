"""Runs retention in rounds, in one process at a time, and stores how far it got for the process that takes over."""

import json
import secrets
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass, field, replace
from typing import Final

from django.conf import settings

from tasks_app import ids
from tasks_app.databases.row_leases import RowLease
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.retention.batches import Batch, run
from tasks_app.domain.retention.kind import Kind, Scan, cutoff_of
from tasks_app.domain.retention.pacing import pause_seconds
from tasks_app.domain.retention.registry import kinds
from tasks_app.instants import US_PER_SECOND, to_datetime
from tasks_app.models import RetentionProgress

# A round starts this much before the last one's cutoff, so that a task that was running then need not await a revisit.
OVERLAP_US: Final = 600 * US_PER_SECOND

LEASE_SECONDS: Final = 180  # longer than the pause between two rounds, so that one server keeps the lease
RENEW_SECONDS: Final = 1.0
REVISIT_US: Final = 12 * 3600 * US_PER_SECOND
_ONLY_ROW_ID: Final = 1
# These names must not change, because servers of other releases read the stored JSON too.
_STORED_NAMES: Final = {
    "periods": "periods",
    "revisit_at": "revisit_at",
    "continue_after": "starts",
    "revisit_after": "final",
}


class Retention:
    def __init__(self, sleep: Callable[[float], object] = time.sleep, *, lease_seconds: float = LEASE_SECONDS) -> None:
        self._sleep = sleep
        self._current_round: Iterator[Batch] | None = None
        self._lease = Lease(lease_seconds)

    def step(self) -> bool:
        """Runs one batch and pauses. Returns False if the round has ended, or another process has the lease."""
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
    """Runs the kind's batches of this round, skipping the rows that `progress` shows to have been read."""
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
    """Advances both of the kind's positions in `progress`.

    `revisit_after` must stop before the first *waiting* row, which had to stay but may expire later.
    """
    cutoff = cutoff_of(kind.days())
    revisit_after = progress.revisit_after.get(kind.name, kind.start_after)
    start_after = max(revisit_after, progress.continue_after.get(kind.name, kind.start_after))
    # If this round starts beyond `revisit_after`, there may be waiting rows between the two.
    has_passed_waiting_rows = start_after != revisit_after
    for batch in run(replace(kind, start_after=start_after), cutoff=cutoff, dry_run=dry_run):
        has_passed_waiting_rows = has_passed_waiting_rows or batch.needs_revisit
        # After the last batch, `batch.continue_after` is None, and the position is derived from the cutoff.
        if not has_passed_waiting_rows:
            progress.revisit_after[kind.name] = batch.continue_after or _first_id_at(cutoff)
        progress.continue_after[kind.name] = batch.continue_after or _first_id_at(cutoff - OVERLAP_US)
        yield batch


def _first_id_at(at_us: int) -> str:
    return ids.id_floor(max(0, at_us))


@dataclass
class Progress:
    periods: dict[str, int | None] = field(default_factory=dict)  # the retention settings at the last revisit
    revisit_at: int = 0
    continue_after: dict[str, str] = field(default_factory=dict)  # by kind, the ID after which the next round starts
    # By kind, the ID after which a revisit starts. No earlier row can ever expire under that kind: the kind "succeeded"
    # has no need to read last month's failures twice a day.
    revisit_after: dict[str, str] = field(default_factory=dict)

    def is_revisit_due(self) -> bool:
        return self._is_outdated() or database_now_us() >= self.revisit_at

    def begin_revisit(self) -> None:
        """After a change of the settings or the clock, `revisit_after` may be wrong too, so every row is read again."""
        if self._is_outdated():
            self.periods = _configured_periods()
            self.revisit_after = {}
        self.continue_after = {}
        self.revisit_at = database_now_us() + REVISIT_US

    def mark_scanned(self, kind_name: str) -> None:
        """Records that a ONCE_PER_REVISIT kind has run. The next revisit clears `continue_after`, and so this mark."""
        self.continue_after[kind_name] = ""

    def was_scanned(self, kind_name: str) -> bool:
        return kind_name in self.continue_after

    def _is_outdated(self) -> bool:
        """Whether the settings have changed, or the clock was set back, which leaves `revisit_at` too far ahead."""
        return self.periods != _configured_periods() or self.revisit_at > database_now_us() + REVISIT_US


def stored_progress() -> Progress:
    data = RetentionProgress.objects.filter(pk=_ONLY_ROW_ID).values_list("data", flat=True).first()
    return _from_json(data or "{}")


def _from_json(data: str) -> Progress:
    stored = json.loads(data)
    fields = {name: stored[stored_name] for name, stored_name in _STORED_NAMES.items() if stored_name in stored}
    return Progress(**fields)


def _to_json(progress: Progress) -> str:
    return json.dumps({_STORED_NAMES[name]: value for name, value in asdict(progress).items()})


def _configured_periods() -> dict[str, int | None]:
    """Returns the periods that are set explicitly. The others derive from them, so these show every change."""
    return {name: getattr(settings.ORBIT, name) for name in settings.ORBIT.given if name.startswith("retain_")}


class Lease:
    """The right to run retention. It only saves work: two processes that delete at once do no harm."""

    def __init__(self, seconds: float = LEASE_SECONDS) -> None:
        self._seconds = seconds
        self._holder = secrets.token_hex(16)
        self._taken: RowLease[RetentionProgress] | None = None
        self._renewed_at = 0.0

    def take(self, *, from_others: bool = False) -> Progress | None:
        """Returns the stored progress, or None if another process holds the lease. `from_others` takes it anyway."""
        blank = RetentionProgress(pk=_ONLY_ROW_ID, holder=self._holder, held_until=to_datetime(0), data="{}")
        lease = RowLease(blank, "held_until", "holder")
        now_us = database_now_us()
        # A lease that ends later than this was written before the clock was set back, and is ignored.
        latest_plausible_end = now_us + 2 * LEASE_SECONDS * US_PER_SECOND
        is_held_by_other = now_us < lease.ends_at < latest_plausible_end and lease.row.holder != self._holder
        if (is_held_by_other and not from_others) or not lease.hold(self._seconds, holder=self._holder):
            return None
        self._taken, self._renewed_at = lease, time.monotonic()
        return _from_json(lease.row.data)

    def renew(self, progress: Progress) -> bool:
        """Stores the progress, and returns whether this process still holds the lease."""
        self._renewed_at = time.monotonic()
        return self._taken is not None and self._taken.hold(self._seconds, data=_to_json(progress))

    def renew_if_due(self, progress: Progress) -> bool:
        return time.monotonic() < self._renewed_at + RENEW_SECONDS or self.renew(progress)

    def release(self) -> None:
        if self._taken is not None:
            self._taken.hold(0)
