"""Lets one process at a time run retention, and stores how far it got for the process that takes over.

Retention deletes old rows in key order. Some rows are old enough but have to stay, such as those of an unfinished task.
Each round begins where the last one stopped, so it does not read those rows again. A *revisit* is a round that starts
over, to see whether they have expired since.
"""

import json
import secrets
import time
from dataclasses import asdict, dataclass, field
from typing import Final

from django.conf import settings

from tasks_app.databases.transactions import database_now_us, run_idempotent_transaction
from tasks_app.instants import US_PER_SECOND, from_datetime, to_datetime
from tasks_app.models import RetentionProgress

LEASE_SECONDS: Final = 180  # longer than the pause between two rounds, so that one node keeps the lease
RENEW_SECONDS: Final = 1.0  # the shortest time between two writes of `renew_if_due`
REVISIT_US: Final = 12 * 3600 * US_PER_SECOND  # how often the rows that had to stay are read again
_ROW: Final = 1  # the primary key of the only row


@dataclass
class Progress:
    """How far retention has got with each kind of row. A revisit starts over, to read the rows that had to stay.

    Stored as JSON that nodes of other versions also read, so do not rename its fields.
    """

    periods: dict[str, int | None] = field(default_factory=dict)  # the retention settings at the last revisit
    revisit_at: int = 0  # when the next revisit is due
    starts: dict[str, str] = field(default_factory=dict)  # by kind, the key after which to continue
    final: dict[str, str] = field(default_factory=dict)  # by kind, the key up to which no row can ever expire

    def is_revisit_due(self) -> bool:
        return self._is_outdated() or database_now_us() >= self.revisit_at

    def begin_revisit(self) -> None:
        """Returns to the rows that had to stay, and may have expired since."""
        if self._is_outdated():
            self.periods, self.final = _configured_periods(), {}
        self.starts, self.revisit_at = {}, database_now_us() + REVISIT_US

    def _is_outdated(self) -> bool:
        """Whether a period has changed, or the clock was set back."""
        return self.periods != _configured_periods() or self.revisit_at > database_now_us() + REVISIT_US


def stored_progress() -> Progress:
    data = RetentionProgress.objects.filter(pk=_ROW).values_list("data", flat=True).first()
    return _parsed(data or "{}")


def _parsed(data: str) -> Progress:
    stored = json.loads(data)
    return Progress(**{name: stored[name] for name in asdict(Progress()) if name in stored})


def _configured_periods() -> dict[str, int | None]:
    """The retention settings that are set explicitly. They suffice to detect a change: the rest derive from them."""
    return {name: getattr(settings.ORBIT, name) for name in settings.ORBIT.given if name.startswith("retain_")}


class Lease:
    """The right to run retention. It only saves work: two processes that delete at once do no harm."""

    def __init__(self, seconds: float = LEASE_SECONDS) -> None:
        self._term_us = round(seconds * US_PER_SECOND)
        self._holder = secrets.token_hex(16)
        self._renewed_at = 0.0

    def take(self, *, from_others: bool = False) -> Progress | None:
        """Takes the lease and returns the stored progress, or None if another process holds the lease.

        With `from_others`, it takes the lease from that process.
        """
        row = RetentionProgress.objects.filter(pk=_ROW).first() or self._create_row()
        now_us = database_now_us()
        # A lease that ends much too late was written before the clock was set back.
        is_held = now_us < from_datetime(row.held_until) < now_us + 2 * LEASE_SECONDS * US_PER_SECOND
        if is_held and row.holder != self._holder and not from_others:
            return None
        if not self._update(row.holder, held_until=to_datetime(now_us + self._term_us)):
            return None
        return _parsed(row.data)

    def renew(self, progress: Progress) -> bool:
        """Stores the progress, and returns whether this process still holds the lease."""
        held_until = to_datetime(database_now_us() + self._term_us)
        return self._update(self._holder, held_until=held_until, data=json.dumps(asdict(progress)))

    def renew_if_due(self, progress: Progress) -> bool:
        """Like `renew`, but returns True without a write if the last one was less than `RENEW_SECONDS` ago."""
        return time.monotonic() < self._renewed_at + RENEW_SECONDS or self.renew(progress)

    def release(self) -> None:
        self._update(self._holder, held_until=to_datetime(0))

    def _update(self, expected_holder: str, **columns: object) -> bool:
        """Makes this process the holder and writes `columns`. Returns False if a third process has the row by now."""
        row = RetentionProgress.objects.filter(pk=_ROW, holder__in=[expected_holder, self._holder])
        self._renewed_at = time.monotonic()
        return bool(run_idempotent_transaction(lambda tx: row.update(holder=self._holder, **columns)))

    def _create_row(self) -> RetentionProgress:
        row = RetentionProgress(progress_id=_ROW, holder=self._holder, held_until=to_datetime(0), data="{}")
        run_idempotent_transaction(lambda tx: RetentionProgress.objects.bulk_create([row], ignore_conflicts=True))
        return row
